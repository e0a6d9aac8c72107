"""The page that groups failures by cause. Begin with errors_page.py."""
