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
      - docs/installing.md
      - docs/first-hour.md
      - docs/training.md
      - docs/training-data.md
      - docs/training-images.md
      - docs/tuning.md
      - docs/your-own-model.md
      - docs/embedding.md
      - docs/model-state.md
      - docs/is-my-data-safe.md
      - docs/privacy.md
      - docs/networks.md
      - docs/public-network.md
      - docs/new-swarm.md
      - docs/bad-links-and-power.md
      - docs/in-production.md
      - docs/clusters.md
      - docs/hardware.md
      - docs/simulating.md
      - docs/evaluation.md
      - docs/heterogeneous-members.md
      - docs/watching.md
      - docs/dashboard.md
  - Reference:
      - docs/reference-cli.md
      - docs/reference-config.md
      - docs/task.md
      - docs/alerts.md
      - docs/refusals.md
      - docs/fail2ban.md
  - How it works:
      - ALGORITHM.md
      - SECURITY.md
      - docs/reliability.md
      - benchmarks/README.md
      - ARCHITECTURE.md
      - docs/decisions/README.md
      - CONTRIBUTING.md
      - CHANGELOG.md
