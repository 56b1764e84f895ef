"""The reliability guarantees. Tests refer to them with marks like `(covers guarantee P12)`."""

from dataclasses import dataclass


@dataclass(frozen=True)
class ReliabilityGuarantee:
    """One reliability guarantee. `bound` states its time limit or scope."""

    number: int
    text: str
    bound: str

    @property
    def docstring_coverage_label(self) -> str:
        """The mark that refers to this guarantee in a test docstring."""
        return f"P{self.number}"


PROMISES = (
    ReliabilityGuarantee(
        1,
        "An acknowledged change survives a process crash, restart or power loss on that node.",
        "Always; committed and synced before the reply",
    ),
    ReliabilityGuarantee(
        2,
        "A request retried on the same node with the same ID takes effect once and gets the "
        "same reply.",
        "24 h after the first reply",
    ),
    ReliabilityGuarantee(
        3,
        "The CA private key never appears in plaintext in a message, log, core dump, argument "
        "or file. Only the broker loads it.",
        "Always",
    ),
    ReliabilityGuarantee(
        4,
        "A locked, deposed or pending node signs nothing. The broker checks every name and key "
        "against the policy.",
        "Always",
    ),
    ReliabilityGuarantee(
        5,
        "Connected nodes reject a revoked member. No revocation that a surviving node has seen is "
        "undone by a failover, merge, restore or snapshot rollback.",
        "Primary: next request; standbys: 2 probes (10 s); members: 60 s",
    ),
    ReliabilityGuarantee(
        6,
        "Serial numbers are unique, no node sees two active members with one name, and a "
        "single-use invite admits at most one active member.",
        "Always; after a partition, once merged",
    ),
    ReliabilityGuarantee(
        7,
        "A node never accepts a roster older than one it has seen.",
        "Always, including across restarts and restores",
    ),
    ReliabilityGuarantee(8, "An unauthenticated packet cannot change a node's role.", "Always"),
    ReliabilityGuarantee(
        9,
        "A standby replaces a failed primary. A connected mesh has two primaries only briefly.",
        "Failover: 30 s + 2 probes, + 10 s per failed standby ranked ahead; two primaries: 2 "
        "probes",
    ),
    ReliabilityGuarantee(
        10,
        "A hung, slow or malicious peer delays at most one worker, until its timeout.",
        "10 s and 1 MiB per response",
    ),
    ReliabilityGuarantee(
        11,
        "Every worker reports its last success, last error and next run.",
        "`status` warns after 3 missed periods",
    ),
    ReliabilityGuarantee(
        12,
        "A full or read-only disk leaves no partial state. Reads and revocation checks "
        "continue, writes fail with `storage`, and recovery needs no restart.",
        "Always",
    ),
    ReliabilityGuarantee(
        13,
        "Clock skew is reported, and severe skew stops issuance.",
        "Warning at 5 min; no issuance at 1 day",
    ),
    ReliabilityGuarantee(
        14,
        "An unresponsive approval backend causes an explicit denial. The queue is bounded and "
        "keeps the oldest requests.",
        "120 s",
    ),
    ReliabilityGuarantee(
        15,
        "One command reports problems, and its exit status gives the severity.",
        "`certmesh status`",
    ),
    ReliabilityGuarantee(
        16,
        "A restored or rolled-back primary catches up with reachable members, starts a new term, "
        "and reports what it may have lost.",
        "Always",
    ),
)
