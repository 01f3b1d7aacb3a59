"""The command-line arguments that several benchmarks have."""

import argparse


def positive(text: str) -> int:
    if not text.isdecimal() or int(text) == 0:
        raise argparse.ArgumentTypeError(f"{text!r} is not a positive integer")
    return int(text)


def cluster_parser(description: str | None) -> argparse.ArgumentParser:
    """Returns the parser of a benchmark that measures one build."""
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("program", help="the conclave program; deploy/bench supplies it")
    return parser


def comparison_parser(description: str | None) -> argparse.ArgumentParser:
    """Returns the parser of a benchmark that compares several builds."""
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("programs", nargs="+", metavar="PROGRAM")
    return parser


def parse_with_rounds(parser: argparse.ArgumentParser, default: int) -> argparse.Namespace:
    parser.add_argument("rounds", nargs="?", type=positive, default=default, help="default: %(default)s")
    return parser.parse_args()
