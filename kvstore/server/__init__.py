"""The request path: accepting connections, batching and executing requests, and sending replies."""
