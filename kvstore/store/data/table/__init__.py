"""How the keys of one database are held in memory."""
