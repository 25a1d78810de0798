"""The registry of checks."""

import itertools

MIXED = {3: "file", 5: "memory"}  # Covers both sizes and both backends in two runs.
CHECKS = []


def check(nodes=(3, 5), storage=("memory",), **variants):
    """Registers a check for each combination of cluster size, backend and `variants` (its keyword arguments).

    `storage` is a list of backends, or a dictionary with one backend for each size.
    """

    def register(function):
        for size in nodes:
            backends = [storage[size]] if isinstance(storage, dict) else storage
            for backend, *values in itertools.product(backends, *variants.values()):
                CHECKS.append((function, size, backend, dict(zip(variants, values))))
        return function

    return register
