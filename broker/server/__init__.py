"""The broker process: the only code that opens the ledger and the CA key."""
