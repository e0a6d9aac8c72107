"""Operations on job rows, with one module per operation.

Each write is guarded by a condition on the row's state, and its row count is checked.
"""
