"""What programs coordinate with: transactions, locks, leases, semaphores and watches, in all clients."""
