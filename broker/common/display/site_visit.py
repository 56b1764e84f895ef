"""Say whether a visitor gets a site's application, for `cert show` and the service's page."""

from typing import NamedTuple

from broker.common.display.vocabulary import Label
from broker.common.sentences import Sentence
from broker.wire import stored_wording
from broker.wire.certificates.deployments import SiteVisit

_LABELS = {
    True: Label("usable", "good", "a visitor whom it admits gets the application"),
    False: Label("not usable", "warn", "a visitor does not get the application"),
    None: Label("not tested", "plain", "no current test shows that a visitor gets the application"),
}


class Description(NamedTuple):
    label: Label
    text: Sentence
    step: Sentence


def describe(visit: SiteVisit, host: str) -> Description:
    label = _LABELS[visit.is_usable]
    return Description(
        label,
        stored_wording.read_commands(visit.problem or label.meaning),
        stored_wording.read_commands(stored_wording.name_host(visit.step, host)),
    )
