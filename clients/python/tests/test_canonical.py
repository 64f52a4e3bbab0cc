"""The canonical form of JSON is part of stored fingerprints, so it must never change.

`reference` defines that form in the plainest way. Do not edit it to make a test pass.
"""

import json
import random
import struct
from typing import Any

import pytest
from tenure._web.request_identity import canonical


def reference(body: bytes) -> bytes | None:
    try:
        document = json.loads(
            body.decode(),
            parse_int=_Number,
            parse_float=_Number,
            parse_constant=_Number,
            object_pairs_hook=_object,
        )
        return _written(document, 0).encode()
    except ValueError, RecursionError:
        return None


class _Number(str):
    """A number as text, with all of its digits."""


def _object(pairs: list[tuple[str, Any]]) -> Any:
    fields = dict(pairs)
    if len(fields) < len(pairs):
        raise ValueError("services do not agree on which of two equal names counts")
    return fields


def _written(value: Any, depth: int) -> str:
    if depth > 100:
        raise ValueError("too deep")
    if isinstance(value, _Number):
        return _number(value)
    if isinstance(value, dict):
        names = sorted(value, key=lambda name: name.encode("utf-16-be"))
        fields = (f"{_written(name, 0)}:{_written(value[name], depth + 1)}" for name in names)
        return "{" + ",".join(fields) + "}"
    if isinstance(value, list):
        return "[" + ",".join(_written(one, depth + 1) for one in value) + "]"
    return json.dumps(value, ensure_ascii=False)


def _number(text: str) -> str:
    """Formats a number as JavaScript does."""
    value = float(text)
    if value - value != 0:
        raise ValueError("no such number")
    written = repr(value) if abs(value) < 2.0**53 else text.lower()
    sign = "-" if written.startswith("-") else ""
    written, _, exponent = written.lstrip("-").partition("e")
    whole, _, fraction = written.partition(".")
    significant = (whole + fraction).lstrip("0")
    digits = significant.rstrip("0")
    if not digits:
        return "0"
    # The position of the decimal point, counted from the first digit.
    point = int(exponent or 0) + len(significant) - len(fraction)
    if 0 < point <= 21:
        end = digits[point:]
        return f"{sign}{digits[:point].ljust(point, '0')}{'.' if end else ''}{end}"
    if -6 < point <= 0:
        return f"{sign}0.{'0' * -point}{digits}"
    return f"{sign}{digits[0]}{'.' if digits[1:] else ''}{digits[1:]}e{point - 1:+}"


NUMBERS = [
    *("0", "-0", "0.0", "-0.0", "-0.00000000", "0e0", "10.0", "100", "1E2", "1e+2", "1.50"),
    *("0.0001", "0.00001", "0.000001", "0.0000001", "10.0000001", "1e-7", "5e-324", "1e-400"),
    *("9007199254740991", "9007199254740991.5", "9007199254740992", "9007199254740993.10"),
    *("1e20", "1e21", "1.7976931348623157e308", "1e309", "NaN", "Infinity", "-Infinity"),
    *(sign + "1" + "0" * zeros for sign in ("", "-") for zeros in (19, 20, 21, 308, 309, 5000)),
    "1e" + "0" * 5000 + "30",
]
# Pieces of strings, as they are written in a document.
CHARACTERS = [
    *("a", "b", "A", "1", "1.0", " ", "[", "{", ",", ":", "/", "\x7f", "é", "\u2028"),
    *("\ue000", "\uffff", "\U00010000", "😀"),
    *(r"\"", r"\\", r"\/", r"\n", r"\b", r"\u0000", r"\u001f", r"\u0061", r"\uFB33"),
    *(r"\ud83d\ude00", r"\ud800\udc00", r"\\ud800"),
]
SURROGATES = [r"\ud800", r"\udc00", r"\udc00\ud800", "\ud800", "\udc00"]


def digits(chance: random.Random, count_max: int) -> str:
    alphabet = chance.choice(["0123456789", "0001", "09"])
    return "".join(chance.choices(alphabet, k=chance.randint(1, count_max)))


def number(chance: random.Random) -> str:
    match chance.randrange(10):
        case 0:
            return chance.choice(NUMBERS)
        case 1:
            return json.dumps(struct.unpack("d", chance.randbytes(8))[0])
        case 2:
            return repr(chance.random() * 10 ** chance.randint(-9, 23))

    whole = digits(chance, chance.choice([1, 8, 25])).lstrip("0") or "0"
    fraction = chance.choice(["", "." + digits(chance, 8), "." + digits(chance, 20)])
    exponent = chance.choice("eE") + chance.choice(["", "+", "-"]) + digits(chance, 2)
    return chance.choice(["", "-"]) + whole + fraction + chance.choice(["", "", exponent])


def string(chance: random.Random) -> str:
    pieces = CHARACTERS if chance.random() < 0.97 else [*SURROGATES, "a", r"\""]
    return '"' + "".join(chance.choices(pieces, k=chance.randint(0, 3))) + '"'


def document(chance: random.Random, depth_left: int) -> str:
    kind = chance.randrange(6 if depth_left else 3)
    if kind < 3:
        return [number(chance), string(chance), chance.choice(["true", "false", "null"])][kind]

    values = [document(chance, depth_left - 1) for _ in range(chance.randint(0, 4))]
    comma = chance.choice([",", " ,\n"])
    if kind == 3:
        return "[" + comma.join(values) + "]"
    return "{" + comma.join(f"{string(chance)}: {value}" for value in values) + "}"


def nested(chance: random.Random, text: str, depth: int) -> str:
    for _ in range(depth):
        text = chance.choice(["[%s]", "[[], %s]", '{"a": %s}', '{"b": %s, "a": 1}']) % text
    return text


def assert_same_forms(texts: list[str]) -> None:
    bodies = [text.encode(errors="surrogatepass") for text in texts]
    forms = [reference(body) for body in bodies]

    for body, form in zip(bodies, forms, strict=True):
        assert canonical(body) == form, body
    assert 0 < forms.count(None) < 0.9 * len(forms), "some have a canonical form, and some do not"


def test_numbers_keep_their_form() -> None:
    chance = random.Random(1)

    assert_same_forms(NUMBERS + [number(chance) for _ in range(20_000)])


def test_documents_keep_their_form() -> None:
    chance = random.Random(2)

    assert_same_forms([document(chance, 3) for _ in range(5000)])


def test_deep_documents_keep_their_form() -> None:
    chance = random.Random(3)
    texts = [nested(chance, document(chance, 1), chance.randint(98, 102)) for _ in range(300)]

    assert_same_forms([*texts, "[" * 100_000 + "]" * 100_000])


def test_damaged_documents_keep_their_form() -> None:
    chance = random.Random(4)
    texts = []
    for _ in range(3000):
        text = document(chance, 2)
        at = chance.randrange(len(text))
        texts.append(text[:at] + chance.choice(["", *'"\\,0.e-\n\ufeff']) + text[at + 1 :])

    assert_same_forms(texts)


@pytest.mark.parametrize("text", [r'["\ud800\udc001\ud800\udc00", 1e-7]', r'"\ud800\udc00"'])
def test_a_string_is_never_taken_for_a_number(text: str) -> None:
    form = canonical(text.encode())

    assert form is not None and json.loads(form) == json.loads(text)
