"""Lay out the mesh map: the primary in the center, standbys next to it and members around them.

No line crosses a label: member labels are outside their ring, and their lines start beyond the key
holders' labels. With more than `LABELED_MAX` hosts, labels would overlap. Then only members with a
problem are labeled, on a separate ring, and the others are dots without lines.
"""

import math
from collections.abc import Iterable, Sequence
from typing import Literal

import msgspec

from broker.display.duration import format_duration
from broker.units import UnixSeconds
from broker.wire.node import MemberListEntry, StatusView

WIDTH, HEIGHT = 720, 460
CENTER = (WIDTH / 2, HEIGHT / 2)
MEMBER_RADII = (226.0, 166.0)
"""Radii of the ring of labeled members, leaving room for labels on both sides."""
STANDBY_RADII = (108.0, 60.0)
"""Radii of the standby ring."""
PRIMARY_AREA_RADII = (62.0, 62.0)
KEY_HOLDER_AREA_RADII = (166.0, 112.0)
"""Radii of the area taken by the primary and its label, without and with standbys."""
URGENT_RADII = (262.0, 168.0)
DOT_RADII = (342.0, 214.0)
"""In a large mesh, radii of the ring of members with problems and of the outermost dot ring."""
DOT_STEP = 15.0
LABELED_MAX = 22
URGENT_MAX = 12
SIDE_LABEL_THRESHOLD = 0.18
"""Nodes within this fraction of the radius from the vertical axis are labeled above or below."""
LARGE, SMALL = 8.0, 5.0
RADIUS = {"primary": 17.0, "standby": 13.0}

Link = Literal["none", "away", "heard"]
Point = tuple[float, float]


class LabelPosition(msgspec.Struct, frozen=True):
    """The position of a node's name and note. `anchor` is the SVG `text-anchor`."""

    anchor: Literal["start", "middle", "end"]
    x: float
    name_y: float
    note_y: float


class MapNode(msgspec.Struct, frozen=True):
    """A node on the map.

    `link` is its connection status and `note` is the text below its name. `line` leads toward the
    primary, or is None if no line is drawn.
    """

    member: MemberListEntry
    x: float
    y: float
    radius: float
    link: Link
    note: str
    urgent: bool
    label: LabelPosition | None = None
    line: tuple[Point, Point] | None = None


class MeshMap(msgspec.Struct, frozen=True):
    """The layout of the mesh map.

    `more` counts the members not shown. Lines from members end at the ellipse whose radii are
    `reach`.
    """

    centre: MapNode | None
    spots: tuple[MapNode, ...]
    more: int
    reach: Point
    width: int = WIDTH
    height: int = HEIGHT


def compute_mesh_map_layout(status: StatusView) -> MeshMap:
    """Lay out the members listed in `status`."""
    active = [member for member in status.members if member.state != "revoked"]
    primary = next((member for member in active if member.role == "primary"), None)
    standbys = [member for member in active if member.role == "standby"]
    others = [member for member in active if member is not primary and member.role != "standby"]
    now, reach = status.now, KEY_HOLDER_AREA_RADII if standbys else PRIMARY_AREA_RADII
    if len(active) <= LABELED_MAX:
        spots = [
            _build_member_map_node(member, now, point, reach)
            for member, point in _position_members_on_ring(others, MEMBER_RADII)
        ]
    else:
        urgent = [member for member in others if _is_cert_expired_or_not_deployed(member, now)][
            :URGENT_MAX
        ]
        healthy = [member for member in others if member not in urgent]
        spots = [
            _build_map_node(member, now, point, label=_position_ring_node_label(point, -1))
            for member, point in _position_members_on_ring(urgent, URGENT_RADII)
        ]
        spots += [
            _build_map_node(member, now, point)
            for member, point in zip(
                healthy, _compute_member_dot_positions(len(healthy)), strict=True
            )
        ]
    points = zip(standbys, _compute_standby_positions(len(standbys)), strict=True)
    holders = [_build_standby_map_node(member, now, point) for member, point in points]
    center_node = (
        _build_map_node(primary, now, CENTER, label=_position_label_below(CENTER, 34))
        if primary
        else None
    )
    return MeshMap(
        center_node, (*holders, *spots), max(0, status.member_count - len(active)), reach
    )


def _is_cert_expired_or_not_deployed(member: MemberListEntry, now: UnixSeconds) -> bool:
    is_expired = member.not_after is not None and member.not_after < now
    return is_expired or member.delivery in ("stale", "failed", "expired")


def _build_map_node(
    member: MemberListEntry,
    now: UnixSeconds,
    point: Point,
    *,
    label: LabelPosition | None = None,
    line: tuple[Point, Point] | None = None,
) -> MapNode:
    left_s = None if member.not_after is None else member.not_after - now
    note = (
        "no certificate" if left_s is None else "expired" if left_s < 0 else format_duration(left_s)
    )
    if member.delivery in ("stale", "failed"):
        note = f"{note}, {member.delivery}"
    was_seen = member.last_seen_at is not None or member.role == "primary"
    link: Link = "none" if not was_seen else "away" if member.delivery == "away" else "heard"
    return MapNode(
        member=member,
        x=round(point[0], 1),
        y=round(point[1], 1),
        radius=RADIUS.get(member.role, LARGE if label else SMALL),
        link=link,
        note=note,
        urgent=_is_cert_expired_or_not_deployed(member, now),
        label=label,
        line=line if link != "none" else None,
    )


def _build_member_map_node(
    member: MemberListEntry, now: UnixSeconds, point: Point, reach: Point
) -> MapNode:
    """Return an ordinary member's map node, with its label and its line toward the center."""
    return _build_map_node(
        member,
        now,
        point,
        label=_position_ring_node_label(point, 1),
        line=(_find_ellipse_intersection(point, reach), point),
    )


def _build_standby_map_node(member: MemberListEntry, now: UnixSeconds, point: Point) -> MapNode:
    is_above = point[1] < CENTER[1] - 1
    label = (
        LabelPosition("middle", point[0], point[1] - 32, point[1] - 18)
        if is_above
        else _position_label_below(point, 30)
    )
    return _build_map_node(member, now, point, label=label, line=(CENTER, point))


def _position_label_below(point: Point, distance: float) -> LabelPosition:
    return LabelPosition("middle", point[0], point[1] + distance, point[1] + distance + 15)


def _position_ring_node_label(point: Point, direction: Literal[1, -1]) -> LabelPosition:
    """Position the label of a node on a ring: to its side, or above or below it."""
    dx, dy = point[0] - CENTER[0], point[1] - CENTER[1]
    if abs(dx) >= SIDE_LABEL_THRESHOLD * MEMBER_RADII[0]:
        side = math.copysign(1, dx) * direction
        return LabelPosition(
            "start" if side > 0 else "end", point[0] + 13 * side, point[1] - 2, point[1] + 12
        )
    if dy * direction > 0:
        return _position_label_below(point, 24)
    return LabelPosition("middle", point[0], point[1] - 28, point[1] - 14)


def _find_ellipse_intersection(point: Point, reach: Point) -> Point:
    """Return where the line from the center to a point crosses the ellipse `reach`."""
    dx, dy = point[0] - CENTER[0], point[1] - CENTER[1]
    scale = 1 / math.hypot(dx / reach[0], dy / reach[1])
    return round(CENTER[0] + dx * scale, 1), round(CENTER[1] + dy * scale, 1)


def _position_members_on_ring(
    members: Sequence[MemberListEntry], radii: Point
) -> Iterable[tuple[MemberListEntry, Point]]:
    """Assign each member a position on the ellipse with the given radii."""
    return zip(members, _compute_even_points_on_ellipse(len(members), radii), strict=True)


def _compute_even_points_on_ellipse(count: int, radii: Point, turn: float = 0.0) -> list[Point]:
    """Return evenly spaced points on an ellipse, starting `turn` revolutions from the top."""
    (x, y), (dx, dy) = CENTER, radii
    angles = [2 * math.pi * (index / max(1, count) + turn) for index in range(count)]
    return [(x + dx * math.sin(angle), y - dy * math.cos(angle)) for angle in angles]


def _compute_standby_positions(count: int) -> list[Point]:
    """Return standby positions: right and left of the primary, and any others above it."""
    (x, y), (dx, dy) = CENTER, STANDBY_RADII
    angles = [math.pi * (0.5 - index / max(1, count - 1)) for index in range(count)]
    return [(x + dx * math.sin(angle), y - dy * math.cos(angle)) for angle in angles]


def _compute_member_dot_positions(count: int) -> list[Point]:
    """Return dot positions, spread evenly over up to four rings."""
    rings = min(4, 1 + count // 60)
    sizes = [count // rings + (index < count % rings) for index in range(rings)]
    points: list[Point] = []
    for index, size in enumerate(sizes):
        radii = (DOT_RADII[0] - DOT_STEP * index, DOT_RADII[1] - DOT_STEP * index)
        points += _compute_even_points_on_ellipse(size, radii, 0.5 * (index % 2) / max(1, size))
    return points
