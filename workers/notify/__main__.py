"""The notification process: `python -m workers.notify SETTINGS`."""

import sys

from broker.common.runtime.privileges import RequiredPrivileges
from broker.common.settings.sections import NotifySettings
from workers.notify.loop import NotifyLoop
from workers.shared.loop import run_worker

FILE_SETTINGS = tuple(name for name in NotifySettings.__struct_fields__ if name.endswith("_file"))


def main() -> int:
    return run_worker(
        NotifyLoop,
        RequiredPrivileges(path_settings=tuple(f"notify.{name}" for name in FILE_SETTINGS)),
    )


if __name__ == "__main__":
    sys.exit(main())
