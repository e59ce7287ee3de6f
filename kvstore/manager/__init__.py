"""The cluster manager: starts, monitors and changes nodes, through processes and client ports."""
