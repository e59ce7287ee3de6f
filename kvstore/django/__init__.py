"""Django integration: a backend for ``django.tasks``, and its worker command."""
