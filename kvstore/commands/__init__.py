"""Which commands are there, and what does a request need?"""
