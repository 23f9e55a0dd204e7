"""Have real daemons and scripts write specimens of everything that p2pnode stores.

    python -m tools.specimens                          # The missing specimens of this version.
    python -m tools.specimens --python OLD/bin/python  # Those of another installation.

The generator imports nothing from p2pnode, so it works with any version. It never replaces a
specimen, because a specimen is the evidence of what a released version has written.
`tests/golden/specimens/README.md` describes the results.
"""
