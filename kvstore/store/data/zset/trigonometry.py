"""Deterministic sine, cosine and arcsine: the same bits on every machine.

C libraries differ in the last bit, but a log entry must have the same effect on every node. IEEE
754 fixes the results of addition, multiplication, division and square root, so these functions use
nothing else.
"""

from math import factorial, pi, sqrt
from typing import Final

_RIGHT_ANGLE: Final = pi / 2
_SERIES_ANGLE_MAX: Final = pi / 4  # the series below are accurate up to this angle
_RIGHT_ANGLE_REST: Final = 6.123233995736766e-17  # the rounding error of ``pi / 2`` as a double
# The coefficients of the Taylor series. They are summed from the smallest term to the largest,
# which gives the least rounding error.
_S3, _S5, _S7, _S9, _S11, _S13, _S15, _S17 = (
    (1 - n % 2 * 2) / factorial(2 * n + 1) for n in range(1, 9)
)
_C2, _C4, _C6, _C8, _C10, _C12, _C14, _C16 = (
    (1 - n % 2 * 2) / factorial(2 * n) for n in range(1, 9)
)


def cosine(angle: float) -> float:
    return sine(angle, 1)


def sine(angle: float, quadrants: int = 0) -> float:
    """Return the sine of ``angle`` plus ``quadrants`` right angles.

    The result is accurate only for angles of at most a few full circles.
    """
    if not -_SERIES_ANGLE_MAX < angle < _SERIES_ANGLE_MAX:
        count = round(angle / _RIGHT_ANGLE)
        angle = angle - count * _RIGHT_ANGLE - count * _RIGHT_ANGLE_REST
        quadrants += count
    x = angle * angle
    if quadrants % 2:
        total = ((((_C16 * x + _C14) * x + _C12) * x + _C10) * x + _C8) * x
        total = 1 + (((total + _C6) * x + _C4) * x + _C2) * x
    else:
        total = ((((_S17 * x + _S15) * x + _S13) * x + _S11) * x + _S9) * x
        total = angle + angle * ((((total + _S7) * x + _S5) * x + _S3) * x)
    return -total if quadrants % 4 > 1 else total


def arcsine(number: float) -> float:
    """Return the arcsine of a number from 0 to 1."""
    if number > 0.5:
        return _RIGHT_ANGLE - 2 * arcsine(sqrt((1 - number) / 2))
    square, factor = number * number, 1.0
    total, before, n = 0.0, -1.0, 1
    while total != before:
        factor *= square * n / (n + 1)
        n += 2
        before = total
        total += factor / n
    return number + number * total
