"""The storage engine: keyspace, databases, expiry, and large values in blocks.

**The problem.** Every node applies the same log, and must end up with exactly the same state. Nodes
check that by comparing a hash of the state. Each write must also update that hash and the memory
count, and be saved to disk later. If a list were one byte string, an LPUSH would hash and save the
whole list again, with the store locked. If it were a Python list, it would take several times the
memory that Redis needs, and the garbage collector would visit all of it.

**Keys.** A command function gets a ``Keyspace``, which is one of Redis' numbered databases
(``keyspace.py``). Every change of a key goes through it, so it alone keeps the hash, the memory
count, the expiries and the keyspace notifications up to date. It holds the keys in a ``KeyTable``
(``kvstore/store/data/table/``). Commands never read a clock: the time comes from the
``ExecutionContext``, and for a write it is the timestamp of the log entry.

**Values.** A short string is stored as ``bytes``. Any other value is packed into one ``str``, which
has a letter for the type and one or more *parts* (``value_types.py``). A list has one part, and a
sorted set has two: one ordered by member, and one by score. A part is either *inline*, which means
that it contains the elements themselves, or a *pointer* to blocks.

**Blocks.** A collection of more than 4 KB is split into *blocks* of about 1 KB, each with
neighbouring elements, and a string of more than 64 KB into blocks of 16 KB (``blocks.py``). A block
is an immutable byte string, and a write replaces only the blocks that it changes. A collection's
*directory* lists its blocks in order, each with its element count and its *boundary*, the sort key
at which it begins. Two structures make up all collection types: ``BlockList`` for lists, and
``BlockMap`` for everything else. Blocks are part of the state hash, so all nodes must split values
in the same way (``block_constants.py``).

**Saving.** Each key and each block is one *row* on disk. A row that has changed since it was last
saved is *dirty*. A *flush* hands the dirty rows to the code that saves them, while writes continue
(``dirty_rows.py``).

**Limits.** A read has a *read budget*, counted in elements. A read that exceeds it raises
``LongReadError``, and is run again on a snapshot of its keys, without the store lock. Such a
snapshot is a shallow copy, since blocks are immutable. A write that can create much more data than
its request contains first checks that the result fits (``memory_guard.py``).

**An example.** ``HSET user:7 name Ada`` on a hash with a million fields:

1. ``Keyspace.open`` finds the key. Its only part is a pointer, which leads to the directory.
2. ``BlockMap`` bisects the boundaries to find the block for ``name``, and searches that block.
3. It builds a copy of the block with the new value, and splits the copy if it exceeds 1 KB.
4. ``Blocks.write`` stores the copy, marks it dirty, and adjusts the hash and the memory count.
5. ``Keyspace.update`` gives the key a new version, marks it dirty, and emits the event ``hset``.

The next flush saves the key's row and that block. The other blocks are not touched.

Start reading at ``keyspace.py``, and see ``command_declaration.py`` for how to add a command. The
reasons for this design, and the rejected alternatives, are in docs/adr/0017-values-in-blocks.md.
"""
