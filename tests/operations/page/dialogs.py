"""Steps in the page's dialogs.

A test must know whether its dialog stays or closes. If it looked first, the dialog could vanish before the next step.
"""

from playwright.sync_api import expect


def submit(page):
    page.get_by_role("dialog").locator("button[type=submit]").click()


def closed(page):
    """Waits until the dialog closes. A failure quotes it, to show whether the call was sent or refused."""
    # A closed dialog loses its role at once, but the page removes it a moment later.
    dialog = page.locator("dialog")
    try:
        expect(dialog).to_have_count(0)
    except AssertionError as error:
        output = dialog.locator("div:has(+ .buttons)").all_inner_texts()
        raise AssertionError(f"the dialog did not close, and its output is {output}") from error


def close_dialog(page):
    """Closes a dialog that would stay open, and waits until it is gone."""
    page.get_by_role("dialog").get_by_role("button", name="Close", exact=True).click()
    closed(page)
