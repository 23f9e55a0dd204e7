name: Learning quality

on:
  schedule:
    - cron: "17 5 * * 6"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  check:
    uses: ./.github/workflows/ci.yml
    with:
      suite: --quality
