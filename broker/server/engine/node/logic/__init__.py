"""Decision logic for clocks, member presence, addresses and certificate state. It does no I/O."""
