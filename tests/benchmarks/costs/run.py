"""Times each feature through each interface, on a small and a large input.

A cost is CPU time: that of the client and the server, or of the program that the row names. Each is
the least of several runs. `× floor` compares the large input with the cheapest way to do the same job.
`growth` is the cost of a unit in the large input, divided by that in the small one, so 1 is linear.
"""

import argparse
import re

import features
import gaps
from measure import SHAPES, Inputs, Row

COLUMNS = "{:<38}{:<12}{:>20}{:>11}{:>11}{:>11}{:>9}{:>8}  {}"


def show(row: Row) -> None:
    (small, large), (small_cost, large_cost) = row.sizes, row.costs
    times = (f"{seconds * 1000:,.1f}" for seconds in (small_cost, large_cost, row.floor))
    ratios = (f"{ratio:.1f}" for ratio in (large_cost / row.floor, (large_cost / large) / (small_cost / small)))
    print(COLUMNS.format(row.use, row.interface, f"{small:,} / {large:,}", *times, *ratios, row.note), flush=True)


def main() -> None:
    measurements = {it.__name__: it for it in (*features.ALL, *gaps.ALL)}

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", default="", help=f"a regular expression for some of: {', '.join(measurements)}")
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies all sizes, as far as the limits allow")
    parser.add_argument("--shape", choices=SHAPES, default="orders", help="what the JSON documents consist of")
    options = parser.parse_args()

    chosen = [it for name, it in measurements.items() if re.search(options.only, name)]
    if not chosen:
        parser.error(f"no measurement matches {options.only}")

    headings = "use", "interface", "sizes", "small ms", "large ms", "floor ms", "× floor", "growth", "floor"
    print(COLUMNS.format(*headings))
    for measurement in chosen:
        for row in measurement(Inputs(options.scale, options.shape)):
            show(row)


if __name__ == "__main__":
    main()
