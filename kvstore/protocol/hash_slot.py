"""The hash slot of a key, by which Redis Cluster assigns keys to shards."""

import binascii


def crc16_slot(key: bytes) -> int:
    """The cluster slot of a key, 0..16383. If it has a non-empty ``{tag}``, only the tag counts.

    Source: Redis cluster specification, "Key distribution model" and "Hash tags".
    """
    opening = key.find(b"{")
    if opening >= 0:
        closing = key.find(b"}", opening + 1)
        if closing > opening + 1:
            key = key[opening + 1 : closing]
    return binascii.crc_hqx(key, 0) & 16383
