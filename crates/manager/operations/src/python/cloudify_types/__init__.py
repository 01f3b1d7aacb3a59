"""Operations of the built-in types that compose deployments (docs/applications/composition.md).

Every plugin's environment can import this package, so it must run on Python 3.6. Each operation is safe to repeat,
because a failover can interrupt it at any point.
"""
