"""Building blocks for user-facing messages: links to the manual, units and progress reports."""
