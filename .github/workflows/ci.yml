name: CI

on:
  push:
  pull_request:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:
  workflow_call:
    inputs:
      suite:
        description: An option of .ci/run
        type: string
        required: true

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  check:
    runs-on: ubuntu-24.04
    env:
      IS_FULL: ${{ github.event_name == 'schedule' || github.event_name == 'workflow_dispatch' }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false

      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version

      # PyPI's CUDA build takes 5.6 GB.
      - name: Install PyTorch's CPU build
        run: |
          python3 -m venv .venv
          .venv/bin/pip install -c constraints.txt uv
          .venv/bin/uv pip install -c constraints.txt --torch-backend cpu torch

      # Network namespaces need root.
      - if: env.IS_FULL == 'false'
        run: sudo env "PATH=$PATH" .ci/run
        timeout-minutes: 45

      - if: inputs.suite == '--third-party'
        name: Install micromamba, which provides Kubo
        uses: mamba-org/setup-micromamba@v2

      - if: inputs.suite == '--third-party'
        name: Install Node.js, which runs js-libp2p
        uses: actions/setup-node@v5
        with:
          node-version: 26

      # System packages, network namespaces and small file systems need root.
      - if: env.IS_FULL == 'true'
        run: sudo env "PATH=$PATH" .ci/run ${{ inputs.suite || '--full' }}
        timeout-minutes: 120
