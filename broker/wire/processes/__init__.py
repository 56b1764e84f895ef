"""Messages between the broker and its workers, whatever their job."""
