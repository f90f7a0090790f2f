"""The leader's in-memory side of transactions. The replicated side is in `madkv.state.prepared`.

Start with `madkv.wire.two_phase` for the protocol. `resolve` completes committed transactions on a participant,
`recovery` commits or aborts abandoned ones, `lock_waits` queues requests behind locks, and `turns` prioritises
transactions that had a conflict.
"""
