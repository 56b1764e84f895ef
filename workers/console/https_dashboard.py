"""The dashboard's HTTPS listener, for phones and other machines.

It presents the node's certificate. With `listen.dashboard_https`, it is always open and asks for a
client certificate. Otherwise it opens on `certmesh open --https` and closes once its last link and
session have ended, so the network reaches the dashboard only while an operator uses it.
"""

import asyncio
import ssl

from cryptography import x509

from broker.common.clock import boottime_ms
from broker.common.errors import ConflictError
from broker.common.host.addresses import detect_addresses
from broker.common.runtime.paths import Paths
from broker.common.settings import advertised_addresses
from broker.common.settings.sections import Settings
from broker.wire.console_api import DEFAULT_DASHBOARD_HTTPS_PORT
from workers.console.dashboard_server import DashboardServer
from workers.console.listen import start_http_server_on_port
from workers.console.sessions import SessionStore
from workers.shared.certificates.listener_chain import get_tls_listener_chain_path
from workers.shared.httpserver import tls


class HTTPSDashboard:
    """Serves the dashboard over HTTPS, permanently or while `sessions` has a link or session."""

    def __init__(
        self, settings: Settings, paths: Paths, dashboard: DashboardServer, sessions: SessionStore
    ) -> None:
        self.sessions = sessions
        self._settings = settings
        self._paths = paths
        self._dashboard = dashboard
        self._address = settings.listen.dashboard_https
        self._material: tls.TLSMaterial | None = None
        self._closing: asyncio.Task[None] | None = None

    async def open_and_get_origin(self, port: int) -> str:
        """Listen on the address of the enrollment port, and return `https://host:port`.

        Raises:
            ConflictError: The listener is already open on a port other than `port`.
            UnavailableError: The port is in use, or the node has no usable certificate.
        """
        if self._closing is not None:
            await self._closing
        server = self._dashboard.server
        listen = self._settings.listen
        context, names = self._load_certificate()
        if server.is_open:
            server.swap_tls_context(context)
        elif self._address:
            start_http_server_on_port(server, self._address, "listen.dashboard_https", context)
        else:
            host, _ = advertised_addresses.split_host_and_port(listen.enroll or listen.mesh)
            address = advertised_addresses.join_host_port(
                host or "::", port or DEFAULT_DASHBOARD_HTTPS_PORT
            )
            start_http_server_on_port(server, address, "the port with --port", context)
        _, open_port = advertised_addresses.split_host_and_port(server.address)
        if port not in (0, open_port):
            raise ConflictError(
                f"the dashboard is already open on port {open_port}", hint="leave out --port"
            )
        host = self._choose_host_from_certificate_sans(names)
        return f"https://{advertised_addresses.join_host_port(host, open_port)}"

    def round(self) -> None:
        """Open or close the listener as needed, and pick up a renewed certificate or a new root.

        Raises:
            UnavailableError: The port is in use, or the node has no usable certificate.
        """
        server = self._dashboard.server
        if not server.is_open:
            if self._address:
                context, _ = self._load_certificate()
                start_http_server_on_port(server, self._address, "listen.dashboard_https", context)
        elif not self._address and not self.sessions.list_valid(boottime_ms()):
            self._closing = asyncio.create_task(server.close())
        elif tls.load_tls_material(self._paths) != self._material:
            server.swap_tls_context(self._load_certificate()[0])

    async def close(self) -> None:
        if self._closing is not None:
            await self._closing
        await self._dashboard.close()

    def _load_certificate(self) -> tuple[ssl.SSLContext, x509.SubjectAlternativeName]:
        material = tls.load_tls_material(self._paths)
        with tls.translate_certificate_load_errors(material):
            context = tls.build_server_tls_context(material, cross_signed=bool(self._address))
            if self._address:
                # Without a certificate, a browser gets the login page instead of a TLS error.
                context.verify_mode = ssl.CERT_OPTIONAL
                # The file adds the intermediate CA, which some browsers do not send.
                chain = get_tls_listener_chain_path(material.directory)
                context.load_verify_locations(chain, cadata=material.root_pem)
            leaf = x509.load_pem_x509_certificate((material.directory / "cert.pem").read_bytes())
        names = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        self._material = material
        if self._address:
            self.sessions.server_names = frozenset(str(name.value) for name in names)
        return context, names

    def _choose_host_from_certificate_sans(self, names: x509.SubjectAlternativeName) -> str:
        """Choose the host for the dashboard's URL from this node's certificate SANs.

        An IP address is preferred, because it needs no DNS record.
        """
        listen = self._settings.listen
        current = advertised_addresses.choose_advertised_addresses(
            self._settings.node.addresses,
            (self._address, listen.enroll or listen.mesh),
            detect_addresses(),
        )
        dns_names = names.get_values_for_type(x509.DNSName)
        certified = {*map(str, names.get_values_for_type(x509.IPAddress)), *dns_names}
        return next((address for address in current if address in certified), dns_names[0])
