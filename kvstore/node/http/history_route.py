"""``GET /history.json``: the whole cluster's throughput and latency in the last hour."""

import json
from http import HTTPStatus

from kvstore.node.http.base_handler import BaseHttpHandler
from kvstore.node.server_commands.top.node_activity import HISTORY_QUERY
from kvstore.node.statistics.stats import Sample, merge_histories
from raft.util.json_input import parse_json


def handle(request: BaseHttpHandler) -> None:
    """Send all nodes' statistics merged, and the names of any nodes that are not included.

    Raises HttpError.
    """
    request.authorize(b"CLUSTER")
    queries = request.service.cluster_queries
    answers = queries.query_all(HISTORY_QUERY)
    histories = [[Sample(*each) for each in parse_json(text)] for (text,) in answers.found]
    samples = [each._asdict() for each in merge_histories(histories)]
    body = {"samples": samples, "missing_nodes": queries.absent_nodes(answers)}
    request.send(HTTPStatus.OK, json.dumps(body), "application/json")
