"""Members for the tests in this directory."""

from tests.support.site_fixtures import ann, bob, cat, lab, real_world  # noqa: F401
