"""Database servers, scratch databases, a connection pooler and a TCP proxy for the tests."""
