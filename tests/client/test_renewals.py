"""The renewals of a client's leases share requests."""

from unittest import mock

from madkv.wire.pending_calls import Caller
from tests.client.in_memory import OnAClock


class RenewalTests(OnAClock):
    def test_leases_that_began_at_different_times_are_renewed_together(self):
        leases = []
        for _ in range(200):
            leases.append(self.result(self.store.lease(seconds=6).acquire()))
            self.result(leases[-1].put(f"key{len(leases)}", "value"))
            self.advance(0.01)
        with mock.patch.object(Caller, "sent", autospec=True, side_effect=Caller.sent) as sent:
            self.advance(10)
        self.assertTrue(all(lease.seconds_left > 3.9 for lease in leases))
        self.assertLess(sent.call_count, 60)
