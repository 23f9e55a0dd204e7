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
  /tools/

nav:
  - Home: README.md
  - Tutorials:
      - docs/tutorials/training-script.md
      - docs/tutorials/daemons.md
      - docs/tutorials/table.md
      - docs/tutorials/language-model.md
      - docs/tutorials/simulation.md
  - Guides:
      - docs/how-to/install.md
      - docs/how-to/agreements.md
      - docs/how-to/training-loops.md
      - docs/how-to/runs.md
      - docs/how-to/unequal-sites.md
      - docs/how-to/models.md
      - docs/how-to/tables.md
      - docs/how-to/daemon.md
      - docs/how-to/embedding.md
      - docs/how-to/fleets.md
      - docs/how-to/members.md
      - docs/how-to/privacy.md
      - docs/how-to/networks.md
      - docs/how-to/monitoring.md
      - docs/how-to/bad-model.md
      - docs/how-to/deployment.md
      - docs/how-to/simulations.md
  - Reference:
      - docs/reference/python-api.md
      - docs/reference/cli.md
      - docs/reference/settings.md
      - docs/reference/scenarios.md
      - docs/reference/troubleshooting.md
      - docs/reference/glossary.md
      - CHANGELOG.md
  - Design:
      - ARCHITECTURE.md
      - ALGORITHM.md
      - docs/design/core.md
      - docs/design/networking.md
      - docs/design/runs.md
      - docs/design/ledger.md
      - docs/design/learning.md
      - docs/design/aggregation.md
      - SECURITY.md
      - CONTRIBUTING.md
  - Benchmarks:
      - docs/benchmarks.md
      - benchmarks/README.md
