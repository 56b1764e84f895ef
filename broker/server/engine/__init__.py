"""What every request runs on: the event loop, the workers' registry and this node's state."""
