"""Everything that depends on the operating system. No other package checks which system it runs on.

Callers import `system` from `current`, and find its methods documented in `interface`.

interface        `OperatingSystem`: files, locks, clocks, memory, processes, sockets and the event loop
current          the implementation for this process
linux            the implementation for Linux
macos            the implementation for macOS
posix            what those two share
windows          the implementation for Windows
win32_api        the calls of the Windows API that it needs
new_folders      checks the path and the file system of a new data folder
child_processes  the command line that starts another raftdoc process
threads          waits for work in a thread, which a cancellation cannot stop
extras           the command that installs a missing optional dependency
distributions    whether the server is installed, or only the client
resolver         resolves host names without blocking the caller's exit
embedded_files   the file names that `raftdoc.open` and its node agree on
embedded_locks   the lock of a folder, and the record of where its node listens
pyinstaller      the hooks for frozen programs
"""
