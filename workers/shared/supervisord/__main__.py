"""`python -P -m workers.shared.supervisord [-n] -c FILE`: supervisord for one node.

It accepts the same configuration and options as stock supervisord. Programs other than certmesh's
own are started with a normal exec. So are all programs once the code on disk differs from the
preloaded code.
"""

import signal
import sys
from functools import partial

from supervisor import supervisord

from broker.common.runtime import last_tick
from broker.common.runtime.heap_sharing import HeapSharing
from workers.shared.supervisord import heap, member_groups, preload
from workers.shared.supervisord.server_options import PreloadingServerOptions


def main() -> None:
    """Preload the programs' modules, then run supervisord."""
    # In a container this is PID 1, which would ignore the signal until supervisord has started.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    preloaded = preload.PreloadedPrograms.load(preload.read_config_file_named_in_argv(sys.argv))
    node = preload.read_node_settings(sys.argv)
    share = node is not None and node[0].pool.share_memory
    unneeded = () if node is None else member_groups.list_unneeded(node[1])
    # Supervisord's own objects come later, so they are still freed.
    sharing = heap.freeze_existing_objects(share=share and bool(preloaded.programs))
    if share and not preloaded.programs:
        sharing = HeapSharing.NOT_PRELOADED
    last_tick.shared_page.map()
    supervisord.ServerOptions = partial(PreloadingServerOptions, preloaded, sharing)
    supervisord.Supervisor = partial(member_groups.SelectiveSupervisor, unneeded)
    supervisord.main()


if __name__ == "__main__":
    main()
