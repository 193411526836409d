"""All that the backend patches in torch, or reads of its private parts.

Each module checks what it finds. With a torch that differs it leaves torch as it is, and warns if a program would
notice.
"""
