"""The Raft algorithm as a pure state machine, and its types. No I/O, threads or clocks."""
