"""Fixtures for tests of a cluster: three real nodes."""

from tests.support.processes.fixtures import refusing_trio as refusing_trio
from tests.support.processes.fixtures import shared_refusing_trio as shared_refusing_trio
from tests.support.processes.fixtures import shared_trio as shared_trio
from tests.support.processes.fixtures import trio as trio
