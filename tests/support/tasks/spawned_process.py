"""The target of a process that a task spawns. It must be importable without Django."""


def double(results, number):
    results.put(2 * number)
