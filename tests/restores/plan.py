"""Read what `manor backup restore` prints. No I/O. Times are ms since 1970."""

import re
from dataclasses import dataclass
from datetime import UTC, datetime

_TIME = r"\d{4}-\d\d-\d\dT[\d:.]+Z"


@dataclass(frozen=True)
class Moment:
    """A printed time. Without a fraction, it stands for a whole second."""

    first: int
    last: int

    @classmethod
    def parse(cls, text):
        first = round(1000 * datetime.fromisoformat(text).timestamp())
        return cls(first, first if "." in text else first + 999)

    def __str__(self):
        time = datetime.fromtimestamp(self.first // 1000, UTC)
        return f"{time:%Y-%m-%dT%H:%M:%S}" + (f".{self.first % 1000:03}Z" if self.first == self.last else "Z")


@dataclass(frozen=True)
class Promise:
    """What the plan says of a volume. `oldest`: a file that has changed again may be as it was at that time."""

    reaches: Moment
    oldest: int | None = None


def read_promises(output):
    """Return the promise for each volume in the plan."""
    promises = {}
    for volume, paragraph in re.findall(r"(?m)^(\S+/\S+) on \S+\n((?:  .*\n)+)", output):
        if reaches := re.search(rf"reaches: +({_TIME})", paragraph):
            oldest = re.search(rf"(?:may be as old as|except the files that were written after) ({_TIME})", paragraph)
            promises[volume] = Promise(Moment.parse(reaches[1]), oldest and Moment.parse(oldest[1]).first)
    return promises


def read_advice(output):
    """Return the moments that the refusal of a moment in a gap recommends."""
    advice = output.partition("the nearest that you can restore")[2]
    return [Moment.parse(text) for text in re.findall(rf"`--at ({_TIME})`", advice)]
