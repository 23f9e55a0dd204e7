"""Linear assignment: pair each row with a column so that the sum of the scores is maximal.

The algorithm is an auction followed by shortest augmenting paths with dual prices (Jonker and
Volgenant 1987, in the form of Crouse 2016). Each step is one numpy pass over a row, so scipy is
not needed. The running time is bounded for any scores, because they derive from peers' models.
"""

import numpy as np
from numpy.typing import NDArray

Scores = NDArray[np.float64]

# Total path steps per row. Separately trained models take 5 to 12 (64 to 1,024 rows). The worst
# possible scores would take half the number of rows.
STEPS_PER_ROW_MAX = 32
# Auction bids before the path search. A bid costs half of a path step. Four save half of the time
# for 64 rows with random scores, and a quarter if no pairs fit well (measured).
BIDS_PER_ROW_MAX = 4


def assign(scores: Scores) -> NDArray[np.intp]:
    """Return the column of each row that maximizes the sum of a square matrix of finite scores.

    After `STEPS_PER_ROW_MAX` steps per row, the remaining rows get the remaining columns.
    """
    prices = scores.diagonal() / 2
    # These prices prove that the current order is optimal, as it is for nearly equal models.
    if (scores <= prices[:, None] + prices).all():
        return np.arange(len(scores))
    costs = -scores
    size = len(scores)
    # Dual prices. No cost is below the sum of its prices, and an assigned pair's cost equals it.
    row_prices = costs.min(1)
    column_prices = np.zeros(size)
    column_of_row = np.full(size, -1)
    row_of_column = np.full(size, -1)
    steps_left = STEPS_PER_ROW_MAX * size

    # Rows take their best columns, at prices that make the second best equal. A row that loses its
    # column bids again. This "augmenting row reduction" settles most rows in a step or two each;
    # rows that keep outbidding each other are left.
    waiting = list(range(size))
    for _ in range(min(steps_left, BIDS_PER_ROW_MAX * size)):
        if not waiting:
            break
        steps_left -= 1
        row = waiting.pop()
        left = costs[row] - column_prices
        column = left.argmin()
        best = left[column]
        left[column] = np.inf
        second = left.min()
        holder = row_of_column[column]
        row_prices[row] = second
        if holder >= 0:
            if second <= best:
                continue  # A tie, which no price can resolve.
            column_of_row[holder] = -1
            waiting.append(holder)
        column_prices[column] -= second - best
        column_of_row[row] = column
        row_of_column[column] = row

    # Each row without a column gets one in the cheapest way: other rows move until one takes a free
    # column (Dijkstra).
    for start in np.flatnonzero(column_of_row < 0).tolist():
        if steps_left <= 0:
            break
        distances = np.full(size, np.inf)
        via = np.full(size, -1)
        unvisited = np.ones(size, bool)
        row = start
        low = 0.0
        while row >= 0:
            steps_left -= 1
            reached = costs[row] - column_prices + (low - row_prices[row])
            shorter = (reached < distances) & unvisited
            distances[shorter] = reached[shorter]
            via[shorter] = row
            column = np.where(unvisited, distances, np.inf).argmin()
            low = distances[column]
            row = row_of_column[column]
            unvisited[column] = row < 0
        gains = low - distances[~unvisited]
        row_prices[start] += low
        row_prices[row_of_column[~unvisited]] += gains
        column_prices[~unvisited] -= gains
        # Trace the path back from the free column, and assign each row the column that it reached.
        while column >= 0:
            row = row_of_column[column] = via[column]
            column_of_row[row], column = column, column_of_row[row]

    column_of_row[column_of_row < 0] = np.flatnonzero(row_of_column < 0)
    return column_of_row
