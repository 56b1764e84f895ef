"""`python -P -m workers.shared.supervisord [-n] -c FILE`: supervisord for one node.

It accepts the same configuration and options as stock supervisord. Programs other than certmesh's
own are started with a normal exec. So are all programs once the code on disk differs from the
preloaded code.

One option is added: `--follow-logs=text` or `--follow-logs=json` copies the logs in the `log`
directory beside FILE to standard output.
"""

import gc
import signal
import sys
from functools import partial
from pathlib import Path

from supervisor import supervisord

from broker.common.runtime import last_tick
from broker.common.runtime.heap_sharing import HeapSharing
from workers.shared.supervisord import heap, member_groups, preload
from workers.shared.supervisord.log_follower import LogFollower
from workers.shared.supervisord.server_options import PreloadingServerOptions

FOLLOW_AS_TEXT = "--follow-logs=text"
FOLLOW_AS_JSON = "--follow-logs=json"


def main() -> None:
    """Preload the programs' modules, then run supervisord."""
    # In a container this is PID 1, which would ignore the signal until supervisord has started.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    gc.disable()  # collections would take a tenth of the import time; one precedes the freeze
    preloaded = preload.PreloadedPrograms.load(preload.read_config_file_named_in_argv(sys.argv))
    node = preload.read_node_settings(sys.argv)
    share = node is not None and node[0].pool.share_memory
    unneeded = () if node is None else member_groups.list_unneeded(node[1])
    # Supervisord's own objects come later, so they are still freed.
    sharing = heap.freeze_existing_objects(share=share and bool(preloaded.programs))
    gc.enable()
    if share and not preloaded.programs:
        sharing = HeapSharing.NOT_PRELOADED
    last_tick.shared_page.map()
    args = [arg for arg in sys.argv[1:] if arg not in {FOLLOW_AS_TEXT, FOLLOW_AS_JSON}]
    follower = None
    if args != sys.argv[1:]:
        directory = Path(args[args.index("-c") + 1]).absolute().with_name("log")
        follower = LogFollower(directory, as_json=FOLLOW_AS_JSON in sys.argv)
        args.append("--silent")  # the follower prints supervisord's log too
    supervisord.ServerOptions = partial(PreloadingServerOptions, preloaded, sharing, follower)
    supervisord.Supervisor = partial(member_groups.SelectiveSupervisor, unneeded)
    try:
        supervisord.main(args)
    finally:
        if follower is not None:
            follower.finish()


if __name__ == "__main__":
    main()
