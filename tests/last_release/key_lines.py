"""Random lines for files of keys and tokens, as operators and their tools write them."""

import base64
import random
import re
import string
import uuid
from collections.abc import Callable
from dataclasses import dataclass

WORDS = (
    "amber basket canyon denied drift ember error falcon found gravel harbor here insert jungle kettle lantern meadow nickel orchid pepper "
    "quartz replace ripple saddle timber umbrella velvet walnut your zephyr"
).split()
TEAMS = "research support billing search platform mobile analytics legal".split()
PEOPLE = "ALICE BOB CAROL DAVE".split()
# The ways to write a key, with their weights.
FORMS = {
    "plain": (8, ["{key}", "{key}", "{key}", "{key}  # {team}", "Bearer {key}"]),
    "in quotes": (2, ['"{key}"', "'{key}'"]),
    "in a usual variable": (
        3,
        ["API_KEY={key}", "export API_KEY='{key}'", "export OPENAI_API_KEY='{key}'", "api_key: {key}", "CAIRN_TOKEN={key}"],
    ),
    "in an unusual variable": (2, ["{person}={key}", "{person}_KEY={key}", "export {team_in_capitals}_ACCESS={key}"]),
}
FOREIGN_VARIABLES = "HF_TOKEN AWS_SECRET_ACCESS_KEY DB_PASSWORD STRIPE_API_KEY SLACK_BOT_TOKEN".split()
PLACEHOLDERS = "changeme", "<no value>", "null", "${API_KEY}", "your-api-key-here", "/run/secrets/api_key", "sk-xxxxxxxxxxxxxxxxxxxx"
# The manual's rule, stated apart from the program.
SECRET_LINE = re.compile(
    r"""(?:(?:export\ )?API_KEY=)?
    (?: (?=[\w+/=-]{32}) (?=[\w+/-]*\d) ([\w+/-]+=*) | "([^"$<>{}]{16,})" | '([^'$<>{}]{16,})' )
    (?:\s+\#.*)?""",
    re.ASCII | re.VERBOSE,
)


def secret_in(text: str) -> str | None:
    """The secret with which a line admits clients."""
    match = SECRET_LINE.fullmatch(text.strip())
    return "".join(match.groups("")) if match else None


@dataclass(frozen=True)
class Line:
    text: str
    # What a client sends who takes the line for a key.
    value: str
    # Whether the operator means the line as a key.
    is_key: bool
    facts: tuple[str, ...]


class Lines:
    """`shape` decides what a line is, and `details` draws its random characters."""

    def __init__(self, shape: random.Random, details: random.Random) -> None:
        self._shape = shape
        self._details = details
        self._values: set[str] = set()

    def any(self) -> Line:
        return self.key() if self._shape.random() < 0.65 else self._unique(self._other)

    def key(self) -> Line:
        return self._unique(self._key)

    def plain_key(self) -> Line:
        """A key as the manual makes it."""
        key = self._hex()
        return Line(key, key, True, ("random key", "plain"))

    def _unique(self, draw: Callable[[], Line]) -> Line:
        """No two lines have one value, so the answer to a client is about its own line."""
        while (line := draw()).value in self._values:
            pass
        self._values.add(line.value)
        return line

    def _key(self) -> Line:
        is_strong = self._shape.random() < 0.7
        kind, key = self._strong_key() if is_strong else ("weak key", self._weak_key())
        [form] = self._shape.choices(list(FORMS), [weight for weight, _ in FORMS.values()])
        team, person = self._shape.choice(TEAMS), self._shape.choice(PEOPLE)
        text = self._shape.choice(FORMS[form][1]).format(key=key, team=team, team_in_capitals=team.upper(), person=person)
        return Line(text, key, True, (kind, form))

    def _hex(self) -> str:
        return self._details.randbytes(24).hex()

    def _strong_key(self) -> tuple[str, str]:
        shape, details = self._shape, self._details
        phrase = shape.choice("-_ ").join(shape.sample(WORDS, shape.randint(5, 7)))
        keys = [
            ("random key", self._hex()),
            ("random key", base64.b64encode(details.randbytes(32)).decode()),
            ("random key", str(uuid.UUID(bytes=details.randbytes(16)))),
            ("random key with a word", f"sk-{shape.choice(WORDS)}-{self._hex()}"),
            ("pass phrase", shape.choice([phrase, phrase, phrase.upper()])),
        ]
        return shape.choice(keys)

    def _weak_key(self) -> str:
        shape = self._shape
        team, number = shape.choice(TEAMS), shape.randint(1_000, 9_999)
        short = "".join(shape.choices(string.ascii_letters + string.digits, k=shape.randint(8, 14)))
        return shape.choice([short, f"{team}-{shape.choice(['prod', 'staging'])}-{number}", f"sk-{number}", f"{team.title()}!{number}"])

    def _other(self) -> Line:
        shape = self._shape
        label = f"{shape.choice(TEAMS)}{shape.choice(['-', ' ', '_'])}{shape.choice(PEOPLE).lower()}"
        secret, placeholder = self._hex(), shape.choice(PLACEHOLDERS)
        model = f"llama-{shape.randint(1, 405)}b"
        lines = [
            Line(label, label, False, ("label",)),
            Line(f"# {label}", label, False, ("comment",)),
            Line(f"MODEL={model}", model, False, ("setting",)),
            Line(f"{shape.choice(FOREIGN_VARIABLES)}={secret}", secret, False, ("another service's secret",)),
            Line(shape.choice(["", "API_KEY="]) + placeholder, placeholder, False, ("placeholder",)),
        ]
        return shape.choices(lines, [3, 1, 1, 2, 1])[0]
