"""Operations on job rows, with one module per operation. Begin with dispatch/, then leases/.

Other processes may change a job at any time. Each write therefore filters on the state
that it expects the row to have, and checks how many rows it changed.
"""
