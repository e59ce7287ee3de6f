"""Parts of messages to people."""
