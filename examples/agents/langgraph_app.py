# pip install langgraph 'langgraph-checkpoint-aws[valkey]'
import operator
from typing import Annotated

from langgraph.graph import START, StateGraph
from langgraph_checkpoint_aws import ValkeySaver

# The state is the list of messages. A real agent would ask a model for the reply.
builder = StateGraph(Annotated[list[str], operator.add])
builder.add_node("reply", lambda messages: [f"You said: {messages[-1]}"])
builder.add_edge(START, "reply")

# This is the address of kv-proxy, or of any node.
with ValkeySaver.from_conn_string("valkey://127.0.0.1:6379") as saver:
    graph = builder.compile(checkpointer=saver)
    print(graph.invoke(["hello"], {"configurable": {"thread_id": "ann"}}))
