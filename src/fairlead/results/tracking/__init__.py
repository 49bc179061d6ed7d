"""Records a run: its directory, its metrics log, its console output and copies for experiment trackers."""

from fairlead.results.tracking.console import Console
from fairlead.results.tracking.log import MetricsLog
from fairlead.results.tracking.progress import ProgressLines
from fairlead.results.tracking.run_directory import RunDirectory
from fairlead.results.tracking.sinks import open_sink
from fairlead.utils.files import file_sha256, tree_sha256

__all__ = ["Console", "MetricsLog", "ProgressLines", "RunDirectory", "file_sha256", "open_sink", "tree_sha256"]
