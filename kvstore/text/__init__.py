"""Parts of messages: manual links, durations and sizes."""
