"""A wrapper around the Selenium driver for the browser tests."""

from django.conf import settings
from selenium.webdriver.common.by import By

from tests.browser import chrome


class Visitor:
    """A browser user who opens pages of one server and checks the console for errors."""

    def __init__(self, driver, url):
        self.driver = driver
        self.url = url

    def log_in(self, client):
        """Log in by copying the session cookie of a Django test client."""
        self.driver.get(f"{self.url}/static/admin/css/base.css")
        self.driver.add_cookie(
            {
                "name": settings.SESSION_COOKIE_NAME,
                "value": client.cookies[settings.SESSION_COOKIE_NAME].value,
            }
        )
        self.get_console_errors()

    def leave(self):
        """Leave the page and reset the browser, so that no script makes requests after the test."""
        self.driver.get("about:blank")
        self.driver.delete_all_cookies()
        chrome.set_viewport(self.driver)

    def open(self, path):
        """Open a page, and assert that it logs no console errors."""
        self.driver.get(f"{self.url}{path}")
        self.assert_no_errors(path)

    def assert_no_errors(self, label):
        """Assert that the current page has a title and has logged no console errors."""
        errors = self.get_console_errors()
        assert not errors, (label, errors)
        assert self.driver.title, label

    def get_console_errors(self):
        """Return the console's errors and warnings since the last call."""
        return chrome.get_console_errors(self.driver)

    def set_viewport(self, size=chrome.DESKTOP, theme="light"):
        """Set the viewport size and the colour scheme."""
        chrome.set_viewport(self.driver, size, theme)

    def all(self, selector):
        """Return all elements that match a CSS selector."""
        return self.driver.find_elements(By.CSS_SELECTOR, selector)

    def click(self, selector):
        """Click the first element that matches a CSS selector."""
        self.driver.find_element(By.CSS_SELECTOR, selector).click()

    def type(self, selector, text):
        """Replace the text of the first input that matches a CSS selector."""
        box = self.driver.find_element(By.CSS_SELECTOR, selector)
        box.clear()
        box.send_keys(text)

    def run(self, script, *arguments):
        """Execute a JavaScript function body through the driver, and return its result."""
        return self.driver.execute_script(script, *arguments)

    def text(self):
        """Return the page's visible text, or "" if its body hasn't loaded yet."""
        # Use JavaScript because the driver's own method for getting text is slow.
        return self.run("return document.body ? document.body.innerText : ''")
