"""Client-side caching: CLIENT TRACKING and its invalidation messages."""
