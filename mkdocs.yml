# The documentation site. Install the `docs` extra, then run `mkdocs serve` or `mkdocs build --strict`.
site_name: p2pnode
site_description: Train one PyTorch model across many machines, without a server.
docs_dir: docs
site_dir: build/site
hooks: [.ci/mkdocs_hooks.py]
extra_css: [docs/site.css]

theme:
  name: material
  font: false  # The default fonts are loaded from Google.
  icon:
    logo: material/graph-outline
  features:
    - content.code.copy
    - navigation.footer
    - navigation.sections
    - navigation.tabs
    - search.highlight
    - toc.follow
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: {icon: material/weather-night, name: Switch to dark mode}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: {icon: material/weather-sunny, name: Switch to light mode}

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            extensions: [.ci/griffe_extension.py]
            docstring_section_style: spacy
            filters: ["!^_", "^__call__$"]
            heading_level: 3
            line_length: 80
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_root_full_path: false
            show_root_heading: true
            show_source: false
            show_symbol_type_heading: true

markdown_extensions:
  - sane_lists
  - tables
  - toc:
      permalink: true
  - pymdownx.highlight
  - pymdownx.superfences:
      custom_fences:
        - name: mermaid
          class: mermaid
          format: !!python/name:pymdownx.superfences.fence_code_format

validation:
  absolute_links: warn
  anchors: warn
  omitted_files: warn
  unrecognized_links: warn

# Reached through links from other pages.
not_in_nav: |
  /benchmarks/
  /deploy/
  /examples/
  /tests/

nav:
  - Home: README.md
  - Tutorials:
      - docs/tutorials/training-script.md
      - docs/tutorials/table.md
      - docs/tutorials/language-model.md
      - docs/tutorials/simulation.md
  - How-to guides:
      - docs/how-to/install.md
      - Without code:
          - docs/how-to/tables.md
      - In your training script:
          - docs/how-to/training-loops.md
          - docs/how-to/planned-runs.md
          - docs/how-to/runs.md
          - docs/how-to/callbacks.md
          - docs/how-to/images.md
          - docs/how-to/preprocessing.md
          - docs/how-to/model-state.md
          - docs/how-to/large-models.md
          - docs/how-to/heterogeneous-members.md
      - Daemons and devices:
          - docs/how-to/daemon.md
          - docs/how-to/tasks.md
          - docs/how-to/embedding.md
      - Managing a swarm:
          - docs/how-to/members.md
          - docs/how-to/modes.md
          - docs/how-to/harmful-members.md
          - docs/how-to/differential-privacy.md
          - docs/how-to/replace-a-swarm.md
      - Networking:
          - docs/how-to/networks.md
          - docs/how-to/relay.md
          - docs/how-to/public-network.md
          - docs/how-to/unreliable-links.md
      - Measuring:
          - docs/how-to/monitoring.md
          - docs/how-to/dashboard.md
          - docs/how-to/evaluation.md
          - docs/how-to/simulations.md
          - docs/how-to/own-algorithms.md
      - Operations:
          - docs/how-to/deployment.md
          - docs/how-to/clusters.md
          - docs/how-to/backups.md
  - Reference:
      - docs/reference/python-api.md
      - docs/reference/status.md
      - docs/reference/task.md
      - docs/reference/cli.md
      - docs/reference/settings.md
      - docs/reference/troubleshooting.md
      - docs/reference/refusals.md
      - docs/reference/platforms.md
      - docs/reference/compatibility.md
      - docs/reference/glossary.md
      - CHANGELOG.md
      - Data formats:
          - docs/reference/table-format.md
      - Behavior and limits:
          - docs/reference/loop-behavior.md
          - docs/reference/data-directory.md
          - docs/reference/embedded-nodes.md
          - docs/reference/connections.md
          - docs/reference/privacy.md
          - docs/reference/metrics.md
          - docs/reference/resources.md
          - docs/reference/scenarios.md
  - Design:
      - ARCHITECTURE.md
      - docs/design/code-map.md
      - ALGORITHM.md
      - Components:
          - docs/design/core.md
          - docs/design/networking.md
          - docs/design/libp2p-fixes.md
          - docs/design/membership.md
          - docs/design/runs.md
          - docs/design/ledger.md
          - docs/design/learning.md
          - docs/design/model-gossip.md
          - docs/design/durability.md
          - docs/design/recipes.md
      - Safety:
          - SECURITY.md
          - docs/design/data-safety.md
          - docs/design/reliability.md
      - CONTRIBUTING.md
  - Benchmarks:
      - docs/benchmarks.md
      - benchmarks/README.md
