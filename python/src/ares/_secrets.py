"""Recognizes secrets. This module travels in jobs, with the runner, so it does without `re`."""

SECRET_PARTS = ("SECRET", "PASSW", "PASSPHRASE", "CREDENTIAL", "CONNECTION_STRING")
SECRET_WORDS = {"TOKEN", "KEY", "KEYS", "APIKEY", "PASS", "PWD", "PAT", "AUTH", "CREDS", "COOKIE", "DSN", "WEBHOOK"}


def is_secret(name: str, value: str) -> bool:
    """By its name, or because it is a URL with a login."""
    name = name.upper()
    if any(part in name for part in SECRET_PARTS) or name.endswith("TOKEN"):
        return True
    return not SECRET_WORDS.isdisjoint(name.split("_")) or "@" in value.partition("://")[2]
