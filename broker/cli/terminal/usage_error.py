"""A usage error whose message suggests a command."""

import click

from broker.common.sentences import Draft, Sentence


class UsageError(click.UsageError):
    """Keeps the commands of its message, so that they can be formatted for the user's shell."""

    def __init__(self, message: Draft) -> None:
        self.marked_message = Sentence(message)
        super().__init__(self.marked_message.text)
