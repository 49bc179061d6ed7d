"""The programs that users start: the command line, the studio, pipelines, sweeps and checks of an installation."""
