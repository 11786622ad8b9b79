"""Search a whole history for outliers, as a report does."""

from gradsharding._tools.reports.outliers import OutlierSearch


def find_outliers(rounds):
    search = OutlierSearch()
    for summary in rounds:
        search.add(summary)
    return search.outliers(rounds)
