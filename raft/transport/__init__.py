"""Peer connections: frames, handshake, authentication, TLS and the event loop."""
