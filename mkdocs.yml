# The documents as a site: pip install --no-deps -r .ci/requirements-docs.txt, then mkdocs build --strict, or mkdocs serve
site_name: p2pnode
docs_dir: docs
site_dir: build/site
hooks: [.ci/mkdocs_hooks.py]
theme:
  name: readthedocs
  highlightjs: false  # it comes from another host
markdown_extensions: [tables, fenced_code, sane_lists]
validation:
  absolute_links: warn
  anchors: warn
  unrecognized_links: warn
not_in_nav: |
  docs/decisions/
  docs/figures/
nav:
  - README.md
  - Guides:
      - docs/how-to/install.md
      - docs/how-to/daemon.md
      - docs/how-to/tables.md
      - docs/reference/table-format.md
      - docs/how-to/images.md
      - docs/how-to/language-models.md
      - docs/how-to/training-loops.md
      - docs/how-to/embedding.md
      - docs/how-to/model-state.md
      - docs/design/data-safety.md
      - docs/how-to/differential-privacy.md
      - docs/how-to/networks.md
      - docs/how-to/public-network.md
      - docs/how-to/replace-a-swarm.md
      - docs/how-to/unreliable-links.md
      - docs/how-to/deployment.md
      - docs/how-to/clusters.md
      - docs/reference/platforms.md
      - docs/how-to/simulations.md
      - docs/how-to/evaluation.md
      - docs/how-to/heterogeneous-members.md
      - docs/how-to/monitoring.md
      - docs/how-to/dashboard.md
  - Reference:
      - docs/reference/cli.md
      - docs/reference/settings.md
      - docs/reference/task.md
      - docs/reference/troubleshooting.md
      - docs/reference/refusals.md
      - docs/how-to/fail2ban.md
  - How it works:
      - ALGORITHM.md
      - SECURITY.md
      - docs/design/reliability.md
      - benchmarks/README.md
      - ARCHITECTURE.md
      - docs/decisions/README.md
      - CONTRIBUTING.md
      - CHANGELOG.md
