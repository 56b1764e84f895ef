"""The sections of certmesh.toml, with their types and defaults. Durations require a unit."""

import re
import zlib
from ipaddress import ip_address
from typing import Annotated, Literal, get_args
from urllib.parse import urlsplit

from msgspec import Meta

from broker.common.duration import Duration
from broker.common.settings import validation
from broker.common.settings.hooks import DEFAULT_EVENTS, HookEvent
from broker.common.settings.notify_targets import OPTION_KEYS, ORIGINAL_KINDS, NotifyTarget
from broker.common.settings.probe_target import parse_tls_probe_target
from broker.common.settings.users import UserAccountSettings
from broker.wire.hostname import DEFAULT_NAMES
from broker.wire.ids import NotificationEvent

Fraction = Annotated[float, Meta(gt=0.0, lt=1.0)]
DEFAULT_NETWORKS = (
    "10.0.0.0/8",
    "172.16.0.0/12",
    "192.168.0.0/16",
    "127.0.0.0/8",
    "fc00::/7",
)


class NodeSettings(validation.SettingsSection, frozen=True):
    """`[node]`: identity and directories. An empty `name` means this machine's host name.

    `hook_user` is the account that runs a `[[hook]]` without a `user` when the node runs as root.
    """

    name: str = ""
    sans: tuple[str, ...] = ()
    data_dir: str = ""
    run_dir: str = ""
    addresses: tuple[str, ...] = ()
    hook_user: str = "nobody"


class ListenSettings(validation.SettingsSection, frozen=True):
    """`[listen]`: `host:port` for each listener, or empty to disable it.

    `[::]` means all IPv4 and IPv6 addresses, and `0.0.0.0` means all IPv4 addresses. TLS listeners
    require TLS 1.3, except `acme`. `dashboard` is plain HTTP on a loopback address and requires an
    API token. `metrics` is plain HTTP for Prometheus; it exposes host names and dates, but no
    secrets. `workers` accepts remote renewal workers (ZeroMQ with CURVE). `acme` serves ACME
    clients and also accepts TLS 1.2. `http` serves the public trust page and CRLs. `check`
    answers a reverse proxy's revocation checks over plain HTTP.
    `dashboard_https` serves the dashboard to people with a client certificate. `link_port` is open
    only while a link takes a certificate to a phone, and may be 0 for any free port.
    """

    enroll: str = "[::]:7642"
    mesh: str = "[::]:7643"
    dashboard: str = ""
    metrics: str = "127.0.0.1:7644"
    workers: str = ""
    body_limit: Annotated[int, Meta(ge=1024, le=1_048_576)] = 65_536
    per_source: Annotated[int, Meta(ge=1, le=512)] = 64
    acme: str = ""
    http: str = ""
    check: str = ""
    dashboard_https: str = ""
    link_port: Annotated[int, Meta(ge=0, le=65_535)] = 7650


class CASettings(validation.SettingsSection, frozen=True):
    """`[ca]`: CA lifetimes and passphrase hashing cost, read at CA creation and renewal."""

    root_lifetime: Duration = Duration.parse("3650d")
    issuer_lifetime: Duration = Duration.parse("3650d")
    kdf_memory: Annotated[int, Meta(ge=8 * 1024 * 1024)] = 67_108_864
    kdf_passes: Annotated[int, Meta(ge=1)] = 3


GRACE_OF_PROFILE = Duration.parse("365d")
"""An unset `expired_grace`. Compare by identity, because an explicit "365d" is equal to it."""


class PolicySettings(validation.SettingsSection, frozen=True):
    """`[policy]`: the initial mesh policy. After init, use `certmesh ca policy set`."""

    leaf_lifetime: Duration = Duration.parse("30d")
    renew_at: Fraction = 0.667
    outage_budget: Duration = Duration.parse("7d")
    expired_grace: Duration = GRACE_OF_PROFILE
    wildcards: bool = False
    names: tuple[str, ...] = DEFAULT_NAMES
    networks: tuple[str, ...] = DEFAULT_NETWORKS


class EnrollmentSettings(validation.SettingsSection, frozen=True):
    """`[enrollment]`: approval and invite lifetimes, and limits on failed attempts."""

    approval_ttl: Duration = Duration.parse("24h")
    invite_ttl: Duration = Duration.parse("1h")
    totp_window: Annotated[int, Meta(ge=0, le=10)] = 1
    attempts: Annotated[int, Meta(ge=1)] = 5
    attempts_wait: Duration = Duration.parse("5m")


ACME_URL_PATTERN = (
    r"https://([a-z0-9.-]{1,253}|\[[0-9a-f:]{2,39}\])(:[0-9]{1,5})?(/[A-Za-z0-9._-]{1,64}){0,4}/?"
)


class SSHSettings(validation.SettingsSection, frozen=True):
    """`[ssh]`: set by `certmesh ssh enable` and `certmesh ssh disable`."""

    enabled: bool = False


CONTACT_LENGTH_MAX = 200


class CheckSettings(validation.SettingsSection, frozen=True):
    """`[check]`: the sites at which the node and `certmesh doctor` test the revocation check.

    `contact` is whom a visitor should ask when a site's list refuses them.
    """

    sites: tuple[str, ...] = ()
    contact: str = ""

    def __post_init__(self) -> None:
        if len(self.contact) > CONTACT_LENGTH_MAX or not self.contact.isprintable():
            raise ValueError(
                f"`contact` must be one line of at most {CONTACT_LENGTH_MAX} characters"
            )
        for text in self.sites:
            try:
                parse_tls_probe_target(text)
            except ValueError:
                raise ValueError(f'`sites` must be tcp://NAME:PORT, not "{text}"') from None


class OutboundSettings(validation.SettingsSection, frozen=True):
    """`[outbound]`: how to reach the identity provider, alert targets and the approval webhook."""

    proxy: str = ""
    no_proxy: tuple[str, ...] = ("home.arpa", "internal", "local")

    def __post_init__(self) -> None:
        url = re.fullmatch(r"http://([\w.-]+|\[[0-9a-fA-F:]+\]):[0-9]+/?", self.proxy, re.ASCII)
        if self.proxy and not (url and urlsplit(self.proxy).port):
            raise ValueError("`proxy` must be http://HOST:PORT, without a user name or password")

    def choose_proxy(self, host: str) -> str:
        """Return the proxy for HTTPS requests to a host, or "" for a direct connection."""
        try:
            ip_address(host)
        except ValueError:
            is_local = "." not in host
        else:
            is_local = not validation.is_public_address(host)
        suffixes = tuple(f".{name.lower().lstrip('*.')}" for name in self.no_proxy)
        return "" if is_local or f".{host}".rstrip(".").endswith(suffixes) else self.proxy


NO_PROXY = OutboundSettings()


class OCSPSettings(validation.SettingsSection, frozen=True):
    """`[ocsp]`: whether a key holder answers OCSP requests on `listen.http`."""

    enabled: bool = False
    relay_port: Annotated[int, Meta(ge=1, le=65_535)] = 7647


class ACMESettings(validation.SettingsSection, frozen=True):
    """`[acme]`: which clients may use `listen.acme`. The primary's settings apply.

    With `mode = "invited"`, clients need an external account binding (EAB) key from an operator.
    With `approved`, an operator can also approve the names of a client without a key. With `open`,
    any client that validates an unused name gets it. The default is `invited` for the
    my-organization profile and `approved` otherwise. `resolvers` are the DNS servers used to
    validate challenges; the default is the system's. `url` is the base URL of a reverse proxy in
    front of this node.
    """

    mode: Literal["", "invited", "approved", "open"] = ""
    resolvers: tuple[str, ...] = ()
    url: str = ""

    def __post_init__(self) -> None:
        """Check `url`, and require resolvers to be IP addresses, which need no resolver."""
        for text in self.resolvers:
            ip_address(text)
        if self.url and not re.fullmatch(ACME_URL_PATTERN, self.url):
            raise ValueError("url must be https://HOST[:PORT][/PATH], with HOST in lowercase")
        if self.url.rstrip("/").endswith("/acme/directory"):
            raise ValueError("url must not end in /acme/directory, which is appended to it")


class ApprovalSettings(validation.SettingsSection, frozen=True):
    """`[approval]`: how requests are approved. Without this section, they are denied.

    `operator` is the name recorded for answers at the prompt when the login account is shared.
    """

    decider: Literal["deny", "queue", "prompt", "webhook"] = "deny"
    timeout: Duration = Duration.parse("300s")
    operator: str = ""
    webhook: str = ""
    webhook_secret_file: str = ""
    webhook_ca_file: str = ""
    webhook_timeout: Duration = Duration.parse("10s")
    webhook_retries: Annotated[int, Meta(ge=0, le=20)] = 5

    def __post_init__(self) -> None:
        """Require an HTTPS webhook URL with a host, no embedded credentials, and a secret file."""
        if self.decider == "webhook" and not self.webhook:
            raise ValueError('`webhook` is required when `decider` is "webhook"')
        if not self.webhook:
            return
        url = urlsplit(self.webhook)
        if url.scheme != "https" or not url.hostname or url.username or url.password:
            raise ValueError(
                "`webhook` must be an https URL without credentials, such as https://host/path"
            )
        if not self.webhook_secret_file:
            raise ValueError(
                "`webhook_secret_file` is required to authenticate the webhook's responses"
            )


class RenewalSettings(validation.SettingsSection, frozen=True):
    """`[renewal]`: scheduling, retries and deployment checks.

    `attempt_every` is the minimum interval between any two attempts for one host. `in_flight` is
    the number of members that one process renews concurrently.
    """

    check_every: Duration = Duration.parse("1h")
    jitter: Annotated[float, Meta(ge=0.0, lt=1.0)] = 0.05
    backoff_min: Duration = Duration.parse("30s")
    backoff_max: Duration = Duration.parse("1h")
    keep_versions: Annotated[int, Meta(ge=2)] = 5
    probe: tuple[str, ...] = ()
    rollback: bool = True
    peer_timeout: Duration = Duration.parse("10s")
    attempt_every: Duration = Duration.parse("1m")
    in_flight: Annotated[int, Meta(ge=1, le=64)] = 8

    def __post_init__(self) -> None:
        """Reject invalid probe targets, whose state would stay `stale` forever."""
        for text in self.probe:
            parse_tls_probe_target(text)


class WorkerPoolSettings(validation.SettingsSection, frozen=True):
    """`[pool]`: the number of processes of each scalable kind, applied by `certmesh up`.

    `remote_renewal` workers serve a CA on another machine; see `certmesh worker`.
    `share_memory` is read when supervisord starts.
    """

    renewal: Annotated[int, Meta(ge=1, le=32)] = 2
    gateway: Annotated[int, Meta(ge=1, le=32)] = 1
    remote_renewal: Annotated[int, Meta(ge=0, le=32)] = 0
    share_memory: bool = True


NOTIFICATION_EVENTS: tuple[NotificationEvent, ...] = get_args(NotificationEvent)
NOTIFY_TIMEOUT_MS = range(100, 40_001)
"""Shorter than a notification's lease, so that the lease outlasts the wait for a target."""


class NotifySettings(validation.SettingsSection, frozen=True):
    """`[notify]`: notification targets. Secrets go in separate files with mode 0600.

    `webhook` receives a JSON object by POST, and `ntfy` a short text message in the format of
    ntfy.sh. `smtp` is `smtp://host:port` (STARTTLS if offered, and required for a login),
    `smtps://host:port`, or `smtp+plain://host:port` for a relay on this machine. `slack`, `discord`
    and `teams` are webhook URLs of those services, and `gotify` is the URL of a Gotify server.

    A target's own `*_ca_file` adds to the system's and the mesh's CAs, and its `*_allow_http`
    permits http:// on the LAN. `allow_http` applies to all targets. `ca_file` is for targets with
    no CA file of their own; for `webhook`, `ntfy` and `smtp`, it replaces all other CAs.
    """

    webhook: str = ""
    webhook_secret_file: str = ""
    ntfy: str = ""
    ntfy_token_file: str = ""
    smtp: str = ""
    smtp_from: str = ""
    smtp_to: tuple[str, ...] = ()
    smtp_user: str = ""
    smtp_password_file: str = ""
    ca_file: str = ""
    on: tuple[NotificationEvent, ...] = NOTIFICATION_EVENTS
    timeout: Duration = Duration.parse("10s")
    allow_http: bool = False
    webhook_ca_file: str = ""
    webhook_allow_http: bool = False
    ntfy_user: str = ""
    ntfy_ca_file: str = ""
    ntfy_allow_http: bool = False
    smtp_ca_file: str = ""
    slack: str = ""
    slack_ca_file: str = ""
    slack_allow_http: bool = False
    discord: str = ""
    teams: str = ""
    gotify: str = ""
    gotify_token_file: str = ""
    gotify_ca_file: str = ""
    gotify_allow_http: bool = False
    declined: bool = False

    def __post_init__(self) -> None:
        if self.timeout.ms not in NOTIFY_TIMEOUT_MS:
            raise ValueError("timeout must be between 100 ms and 40 s")
        for kind, keys in OPTION_KEYS.items():
            for option, key in keys.items():
                is_orphan = getattr(self, key) and not getattr(self, kind)
                if is_orphan and option not in {"ca_file", "allow_http"}:
                    raise ValueError(f"{key} requires {kind}")
        for target in self.targets.values():
            target.validate()

    @property
    def configured_target_names(self) -> tuple[str, ...]:
        """The names of the configured targets."""
        return tuple(kind for kind in OPTION_KEYS if getattr(self, kind))

    @property
    def targets(self) -> dict[str, NotifyTarget]:
        """The configured targets by name, each with all options that apply to it."""
        return {kind: self._build_target(kind) for kind in self.configured_target_names}

    def _build_target(self, kind: str) -> NotifyTarget:
        options = {option: getattr(self, key) for option, key in OPTION_KEYS[kind].items()}
        if self.allow_http:
            options["allow_http"] = True
        if self.ca_file and not options.get("ca_file"):
            options |= {"ca_file": self.ca_file, "trusts_only_ca_file": kind in ORIGINAL_KINDS}
        return NotifyTarget(kind, getattr(self, kind), **options)

    @property
    def recipients_checksum(self) -> str:
        """A checksum of the notification targets and events, or "" if there are no targets.

        Two hosts have the same checksum if they send the same events to the same recipients. Newer
        events and unused chat services are left out, so that it matches that of a release without
        them.
        """
        later = ("redundancy.", "failover.blocked", "member.joined", "problem.", "name.")
        events = sorted(event for event in self.on if not event.startswith(later))
        chats = filter(None, (self.slack, self.discord, self.teams, self.gotify))
        recipients = (self.webhook, self.ntfy, self.smtp, sorted(self.smtp_to), events, *chats)
        return (
            f"{zlib.crc32(repr(recipients).encode()):08x}" if self.configured_target_names else ""
        )


class HookSettings(validation.SettingsSection, frozen=True):
    """One `[[hook]]`. `command` is an argument list and is never run through a shell.

    An empty `user` means the node's user, or `[node] hook_user` if the node runs as root. Without
    `event`, the hook runs on `issued` and `renewed`; a command that reloads a service also runs on
    `ca_changed` and `crl_changed`.
    """

    name: str
    command: tuple[str, ...]
    event: tuple[HookEvent, ...] = DEFAULT_EVENTS
    timeout: Duration = Duration.parse("30s")
    user: str = ""
    retries: Annotated[int, Meta(ge=0, le=10)] = 0


class HealthSettings(validation.SettingsSection, frozen=True):
    """`[health]`: which absences are routine."""

    grace: Duration = Duration.parse("10m")
    often_off: bool = False


class HeartbeatSettings(validation.SettingsSection, frozen=True):
    """`[heartbeat]`: member heartbeats and the clock skew warning."""

    interval: Duration = Duration.parse("10s")
    suspect_after: Annotated[int, Meta(ge=1)] = 3
    skew_warn: Duration = Duration.parse("5s")


class TrustBundleSyncSettings(validation.SettingsSection, frozen=True):
    """`[sync]`: how often a node polls for a new trust bundle.

    Announced changes are fetched immediately.
    """

    every: Duration = Duration.parse("5m")


class StandbySettings(validation.SettingsSection, frozen=True):
    """`[standby]`: behavior as a standby. `lag_warn` is a number of journal rows.

    `unattended` stores a secret that unlocks the received CA key automatically. Without it, a
    restarted standby stays locked and cannot take over.
    """

    unattended: bool = True
    lag_warn: Annotated[int, Meta(ge=0)] = 10


class FailoverSettings(validation.SettingsSection, frozen=True):
    """`[failover]`: how an unresponsive primary is replaced.

    `grace` should be at least three ticks, or a single lost probe looks like a failure. A node that
    was paused for half of `grace` assumes that it may have been replaced. A returning primary polls
    its peers for two fifths of `grace` before it serves requests.
    """

    tick: Duration = Duration.parse("5s")
    grace: Duration = Duration.parse("30s")
    stagger: Duration = Duration.parse("10s")
    mode: Literal["automatic", "witnessed", "manual"] = "automatic"
    witnesses: Annotated[int, Meta(ge=1)] = 1
    lone_pair: Literal["caretaker", "wait", "take-over"] = "caretaker"
    honour_invites: bool = False
    skew_refuse: Duration = Duration.parse("60s")


class Discovery(validation.SettingsSection, frozen=True):
    """`[discovery]`: how peers are found. mDNS provides addresses only, never trust."""

    mdns: bool = True
    interfaces: tuple[str, ...] = ()
    service: str = "_certmesh._tcp.local."
    peers: tuple[str, ...] = ()


class BackupSettings(validation.SettingsSection, frozen=True):
    """`[backup]`: scheduled backups on a node that holds the CA key.

    `every = "0s"` disables them. An empty `directory` means `backup/`.
    """

    every: Duration = Duration.parse("24h")
    directory: str = ""
    keep: Annotated[int, Meta(ge=1, le=1000)] = 14


class LogSettings(validation.SettingsSection, frozen=True):
    """`[log]`: log level and format."""

    level: Literal["debug", "info", "warning", "error"] = "info"
    format: Literal["auto", "console", "json"] = "auto"


class BrokerSettings(validation.SettingsSection, frozen=True):
    """`[broker]`: `database` is a `postgresql://` URL, or empty for a local SQLite ledger.

    `keep_rows` is how long journal rows stay in the SQLite file before they are archived.
    """

    worker_dead_after: Duration = Duration.parse("15s")
    database: str = ""
    keep_rows: Duration = Duration.parse("7d")

    def __post_init__(self) -> None:
        validation.validate_database_url(self.database)


class Settings(validation.SettingsSection, frozen=True):
    """The contents of certmesh.toml."""

    node: NodeSettings = NodeSettings()
    users: UserAccountSettings = UserAccountSettings()
    listen: ListenSettings = ListenSettings()
    ca: CASettings = CASettings()
    policy: PolicySettings = PolicySettings()
    enrollment: EnrollmentSettings = EnrollmentSettings()
    approval: ApprovalSettings = ApprovalSettings()
    renewal: RenewalSettings = RenewalSettings()
    hook: tuple[HookSettings, ...] = ()
    pool: WorkerPoolSettings = WorkerPoolSettings()
    notify: NotifySettings = NotifySettings()
    heartbeat: HeartbeatSettings = HeartbeatSettings()
    sync: TrustBundleSyncSettings = TrustBundleSyncSettings()
    standby: StandbySettings = StandbySettings()
    failover: FailoverSettings = FailoverSettings()
    discovery: Discovery = Discovery()
    backup: BackupSettings = BackupSettings()
    log: LogSettings = LogSettings()
    broker: BrokerSettings = BrokerSettings()
    acme: ACMESettings = ACMESettings()
    ssh: SSHSettings = SSHSettings()
    check: CheckSettings = CheckSettings()
    ocsp: OCSPSettings = OCSPSettings()
    outbound: OutboundSettings = NO_PROXY
    health: HealthSettings = HealthSettings()
