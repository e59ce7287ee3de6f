"""What a process needs from the operating system."""
