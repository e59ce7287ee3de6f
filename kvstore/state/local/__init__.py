"""What belongs to one node, beside the replicated state: observers, the slow log and caches."""
