"""Numbers in arguments and values, with the syntax and the precision that they have in Redis. No I/O."""

import math
import re
from decimal import Decimal
from fractions import Fraction

from madkv.gateway.resp import Error

INTEGER_MIN, INTEGER_MAX = -(2**63), 2**63 - 1
NOT_AN_INTEGER = "ERR value is not an integer or out of range"
NOT_A_FLOAT = "ERR value is not a valid float"
FLOAT_BYTES_MAX = 5 * 1024 - 1

_INTEGER = re.compile(rb"0|-?[1-9][0-9]{0,18}")
_FLOAT = re.compile(
    rb"(?P<sign>[-+]?)(?:(?P<infinity>inf|infinity)"
    rb"|(?P<decimal>[0-9]++\.?[0-9]*+|\.[0-9]++)(?:e(?P<tens>[-+]?[0-9]++))?"
    rb"|0x(?P<hex>[0-9a-f]++\.?[0-9a-f]*+|\.[0-9a-f]++)(?:p(?P<twos>[-+]?[0-9]++))?)",
    re.IGNORECASE,
)
"""What C's `strtod` accepts, apart from NaN."""
_PRECISION_BITS, _EXPONENT_MIN, _EXPONENT_MAX = 64, -16_445, 16_384
"""The `long double` of x86, in which Redis computes INCRBYFLOAT. With a double, 0.1 + 0.2 would not give 0.3."""

LongDouble = Fraction | float
"""An exact value, or infinity."""


def is_integer(word: bytes) -> bool:
    """Return whether a word is a signed 64-bit integer in its shortest form."""
    return _INTEGER.fullmatch(word) is not None and INTEGER_MIN <= int(word) <= INTEGER_MAX


def integer(word: bytes, error: str = NOT_AN_INTEGER) -> int:
    """Parse an integer. Raises Error."""
    if _INTEGER.fullmatch(word) is None or not INTEGER_MIN <= (number := int(word)) <= INTEGER_MAX:
        raise Error(error)
    return number


def at_least(minimum: int, word: bytes, error: str = "ERR value is out of range, must be positive") -> int:
    """Parse a count. Raises Error."""
    if (number := integer(word, error)) < minimum:
        raise Error(error)
    return number


def symmetric_integer(word: bytes) -> int:
    """Parse an integer whose negation is one too. Raises Error."""
    if (number := integer(word)) == INTEGER_MIN:
        raise Error(f"ERR value is out of range, value must between {-INTEGER_MAX} and {INTEGER_MAX}")
    return number


def add_integers(first: int, second: int) -> int:
    """Return the sum. Raises Error if it overflows."""
    if not INTEGER_MIN <= first + second <= INTEGER_MAX:
        raise Error("ERR increment or decrement would overflow")
    return first + second


def index_range(start: int, stop: int, length: int) -> slice:
    """Return the slice for two inclusive indices, which count from the end if they are negative."""
    return slice(max(start + length if start < 0 else start, 0), max(stop + length if stop < 0 else stop, -1) + 1)


def nearest_double(word: bytes) -> float | None:
    """Parse a double, which may overflow or underflow. Return None if the word is not a number."""
    if (parts := _FLOAT.fullmatch(word)) is None:
        return None
    try:
        return float.fromhex(word.decode()) if parts["hex"] else float(word)
    except OverflowError:
        return -math.inf if parts["sign"] == b"-" else math.inf


def double(word: bytes, error: str = NOT_A_FLOAT) -> float:
    """Parse a double. Raises Error if the word is not a number, or out of range."""
    number = nearest_double(word)
    if number is None or (number in (0, math.inf, -math.inf) and _is_finite_and_not_zero(word)):
        raise Error(error)
    return number


def _is_finite_and_not_zero(word: bytes) -> bool:
    parts = _FLOAT.fullmatch(word)
    return parts is not None and bool((parts["decimal"] or parts["hex"] or b"").strip(b"0."))


def long_double(word: bytes, error: str = NOT_A_FLOAT) -> LongDouble:
    """Parse an operand of INCRBYFLOAT. Raises Error."""
    if len(word) > FLOAT_BYTES_MAX or (parts := _FLOAT.fullmatch(word)) is None:
        raise Error(error)
    if not _is_finite_and_not_zero(word):
        return float(word) if parts["infinity"] else Fraction(0)
    exponent = Decimal((parts["tens"] or parts["twos"] or b"0").decode())  # `int` refuses thousands of digits
    if abs(exponent) > 3 * _EXPONENT_MAX:  # out of range whatever the digits, and too expensive to compute
        raise Error(error)
    if parts["hex"]:
        whole, _, fraction = parts["hex"].partition(b".")
        exact = int(whole + fraction, 16) * Fraction(2) ** (int(exponent) - 4 * len(fraction))
    else:
        exact = Fraction(Decimal(parts["decimal"].decode())) * Fraction(10) ** int(exponent)
    if not 0 < (number := _rounded(exact)) < 2**_EXPONENT_MAX:
        raise Error(error)
    return -number if parts["sign"] == b"-" else number


def add_long_doubles(first: LongDouble, second: LongDouble) -> bytes:
    """Return the sum as text, with up to 17 decimal places and no exponent. Raises Error unless it is finite."""
    if (
        isinstance(first, float)
        or isinstance(second, float)
        or abs(total := _rounded(first + second)) >= 2**_EXPONENT_MAX
    ):
        raise Error("ERR increment would produce NaN or Infinity")
    units = round(total * 10**17)
    digits = f"{Decimal(abs(units)):f}".zfill(18)
    return f"{'-' * (units < 0)}{digits[:-17]}.{digits[-17:]}".rstrip("0").rstrip(".").encode()


def _rounded(exact: Fraction) -> Fraction:
    """Round to the nearest long double."""
    bits = exact.numerator.bit_length() - exact.denominator.bit_length()
    bits += abs(exact) >= Fraction(2) ** bits
    unit = Fraction(2) ** max(bits - _PRECISION_BITS, _EXPONENT_MIN)
    return round(exact / unit) * unit
