"""docs/reference/settings.md matches the settings in the code."""

from tests.project import config_page


def test_config_page_is_up_to_date() -> None:
    remedy = "run `python -m tests.project.config_page` instead of editing the page"
    assert config_page.PAGE.read_text("utf-8") == config_page.render(), remedy
