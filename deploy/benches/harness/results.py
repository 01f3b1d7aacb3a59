"""Summarizes samples and formats tables."""

import math
import statistics


def quantile(values: list[float], share: float) -> float:
    """Returns a quantile by the nearest-rank method."""
    rank = max(math.ceil(share * len(values)), 1)
    return sorted(values)[rank - 1]


def format_cell(values: list[float]) -> str:
    """Formats the median and the range."""

    def number(value: float) -> str:
        return f"{value:,.0f}" if value >= 100 or isinstance(value, int) else f"{value:.2f}"

    median = number(statistics.median(values))
    return median if len(values) == 1 else f"{median} ({number(min(values))}–{number(max(values))})"


def table_row(*cells: str) -> str:
    return "| " + " | ".join(cells) + " |"


def table_header(*titles: str) -> str:
    return table_row(*titles) + "\n|" + " --- |" * len(titles)
