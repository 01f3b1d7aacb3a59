"""Runs the operations of one Python environment: it imports Cloudify's library once, and forks for each operation.

It reads orders from its standard input and answers on its standard output, one JSON object a line:

    {"id": 1, "module": ..., "input": {...}, "environment": {...}, "cwd": ..., "log": ..., "reach": null, "fresh": false, "workflow": false}
        -> {"id": 1, "pid": 123}, and at the end {"id": 1, "code": 0, "output": "..."}; a code below zero is a signal

A plugin's module is imported here once an operation has shown that nothing speaks against it; later operations find it there.
What must not be forked gets an interpreter of its own: operations that ask for one ("fresh"), and those of modules that crashed.
Workflows are run like operations, by way of `conclave_workflow.py`, which lies beside this file.

An operation that was interrupted is run again ("resume" in its context). A function that is declared resumable is told so; the library would
refuse all others, which begin anew without knowing. So do those that get an interpreter of their own.

"reach" names the files that an operation may use: {"open": [...], "readable": [...]}, each with what is below it. All others are closed to it.

An end of the input means that whoever gave the orders is gone: what still runs is killed. So is all that a killed operation has started; it is
known by a variable of its environment, for it may have left the operation's group.
"""
import atexit
import codecs
import fcntl
import gc
import importlib
import json
import os
import select
import shutil
import signal
import stat
import struct
import sys
import tempfile
import threading
import time
import traceback
import types

try:
    import cloudify.dispatch as library
except Exception:
    # Each operation will tell; an older library may do well in an interpreter of its own.
    traceback.print_exc()
    library = None

# Orders wait while a module is imported here: one that takes more seconds is left to its operations.
IMPORT_LIMIT = 10
# Results are kept in the database; who returns more has made a mistake.
OUTPUT_LIMIT = 32 << 20
LOG_LIMIT = 10 << 20
CRASHES = (signal.SIGSEGV, signal.SIGABRT, signal.SIGBUS, signal.SIGILL, signal.SIGFPE)
KILL_GRACE_SECONDS = 5
PR_SET_PDEATHSIG = 1
PR_SET_NO_NEW_PRIVS = 38
MARK = 'CONCLAVE_OPERATION'
FOLDER = os.path.dirname(os.path.abspath(__file__))
# What stands in for modules of the original's manager.
MODULES = os.path.join(FOLDER, 'modules')
# Takes a tenth of a second, and operations don't need it.
WORKFLOW_CONTEXT = 'cloudify.workflows.workflow_context'


def find_libc():
    """For what Python has no function for; None where it can't be had."""
    try:
        import ctypes
        return ctypes.CDLL(None, use_errno=True)
    except (ImportError, OSError):
        return None


def close_others(libc, reach):
    """Closes all files to this process, and to what it starts, but for those in reach: by Landlock, as `reach.rs` does for scripts."""
    import ctypes
    execute, write, read, read_dir, truncate = 1, 2, 4, 8, 1 << 14

    def call(*arguments):
        answer = libc.syscall(*[ctypes.c_long(part) if isinstance(part, int) else part for part in arguments])
        if answer < 0:
            raise OSError(ctypes.get_errno(), 'the files of others can\'t be closed to this operation')
        return answer

    create_ruleset, add_rule, restrict_self = 444, 445, 446
    everything = (1 << (14 if call(create_ruleset, 0, 0, 1) < 3 else 15)) - 1 - read_dir
    rules = call(create_ruleset, struct.pack('=Q', everything), 8, 0)
    for paths, rights in ((reach['open'], everything), (reach['readable'], execute | read)):
        for path in paths:
            try:
                place = os.open(path, os.O_PATH | os.O_CLOEXEC)
            except OSError:
                continue  # It is gone.
            possible = everything if stat.S_ISDIR(os.fstat(place).st_mode) else execute | write | read | truncate
            call(add_rule, rules, 1, struct.pack('=Qi', rights & possible & everything, place), 0)
            os.close(place)
    libc.prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    call(restrict_self, rules, 0)
    os.close(rules)


def count_threads():
    """Native ones count as well."""
    return len(os.listdir('/proc/self/task'))


def new_directory(home):
    """For what goes into an operation and comes out of it, which is nobody else's business."""
    try:
        return tempfile.mkdtemp(prefix='.operation-', dir=home)
    except OSError:
        return tempfile.mkdtemp(prefix='operation-')  # Its process will tell what is wrong with its home.


def open_log(path):
    os.makedirs(os.path.dirname(path), exist_ok=True)
    if os.path.exists(path) and os.path.getsize(path) > LOG_LIMIT:
        os.replace(path, path + '.1')
    return os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o640)


def is_resumable(order):
    """Whether the function, whose module is imported if it can be, goes on where an interrupted run has stopped."""
    name = order['input']['cloudify_context']['task_name'].split('.')[-1]
    return getattr(getattr(sys.modules.get(order['module']), name, None), 'resumable', False)


def write_input(order, resumable):
    if not resumable:
        order['input']['cloudify_context'].pop('resume', None)
    with open(os.path.join(order['directory'], 'input.json'), 'w') as file:
        json.dump(order['input'], file)


def end_what_they_started(orders):
    """Looks again until there is nothing left, for they may go on starting others; not for ever, for one may wait for a disk."""
    marks = [('%s=%s' % (MARK, order['directory'])).encode() for order in orders]
    for _ in range(100 if marks else 0):
        left = False
        for process in filter(str.isdigit, os.listdir('/proc')):
            try:
                with open('/proc/%s/environ' % process, 'rb') as file:
                    variables = file.read().split(b'\0')
                if any(mark in variables for mark in marks):
                    left = True
                    os.kill(int(process), signal.SIGKILL)
            except OSError:
                pass  # It is gone, or somebody else's.
        if not left:
            return
        time.sleep(0.01)


def has_members(group):
    try:
        os.killpg(group, 0)
    except OSError:
        return False
    return True


def take_output(directory):
    """What the operation has left for whoever ordered it; its folder goes."""
    path = os.path.join(directory, 'output.json')
    try:
        size = os.path.getsize(path)
        if size > OUTPUT_LIMIT:
            message = 'the result of %d bytes is larger than the %d that can be kept' % (size, OUTPUT_LIMIT)
            error = {'exception_type': 'NonRecoverableError', 'known_exception_type': 'NonRecoverableError', 'message': message}
            return json.dumps({'type': 'error', 'payload': error})
        with open(path, 'rb') as file:
            return file.read().decode('utf-8', 'replace')
    except OSError:
        return ''
    finally:
        shutil.rmtree(directory, ignore_errors=True)


class Server(object):
    def __init__(self, orders, answers):
        self.me = os.getpid()
        self.orders = orders
        self.answers = answers
        # Operations write here what they found out about their module.
        self.reports, self.reporting = os.pipe()
        self.wakeup_reader, self.wakeup_writer = os.pipe()
        for end in (self.reports, self.reporting, self.wakeup_writer):
            os.set_blocking(end, False)
        self.children = {}
        # The children that died from SIGTERM, each with the time until which its process group may save its state.
        self.deadlines = {}
        self.known = set()
        self.crashed = set()
        self.wanted = []
        self.libc = find_libc()

    def answer(self, **fields):
        data = (json.dumps(fields) + '\n').encode()
        while data:
            data = data[os.write(self.answers, data):]

    def serve(self):
        # Python runs a handler only between instructions, so a handler would miss a signal just before `select`.
        signal.set_wakeup_fd(self.wakeup_writer)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        # The end of the input is noticed during an import as well.
        signal.signal(signal.SIGIO, lambda *_: self.look_for_end())
        fcntl.fcntl(self.orders, fcntl.F_SETOWN, self.me)
        fcntl.fcntl(self.orders, fcntl.F_SETFL, fcntl.fcntl(self.orders, fcntl.F_GETFL) | os.O_ASYNC)
        self.answer(ready=self.me)
        received = {self.orders: b'', self.reports: b''}
        while True:
            timeout = 0.02 if self.deadlines else None
            ready, _, _ = select.select(list(received) + [self.wakeup_reader], [], [], 0 if self.wanted else timeout)
            if self.wanted and not ready:
                self.prepare(self.wanted.pop())
            for source in ready:
                data = os.read(source, 65536)
                if not data:
                    self.end()
                if source == self.wakeup_reader:
                    continue
                lines = (received[source] + data).split(b'\n')
                received[source] = lines.pop()
                for line in filter(None, lines):
                    (self.start if source == self.orders else self.learn)(json.loads(line.decode()))
            self.reap()

    def look_for_end(self):
        poll = select.poll()
        poll.register(self.orders, select.POLLIN)
        if any(events & select.POLLHUP for _, events in poll.poll(0)):
            self.end()

    def end(self):
        for child in self.children:
            try:
                os.killpg(child, signal.SIGKILL)
            except OSError:
                pass
        end_what_they_started(self.children.values())
        os._exit(0)

    def reap(self):
        for child, deadline in list(self.deadlines.items()):
            if time.monotonic() >= deadline or not has_members(child):
                del self.deadlines[child]
                self.finish(child, -signal.SIGTERM)
        while len(self.children) > len(self.deadlines):
            child, status = os.waitpid(-1, os.WNOHANG)
            if not child:
                return
            if child not in self.children:
                continue
            code = -os.WTERMSIG(status) if os.WIFSIGNALED(status) else os.WEXITSTATUS(status)
            if code == -signal.SIGTERM and has_members(child):
                self.deadlines[child] = time.monotonic() + KILL_GRACE_SECONDS
            else:
                self.finish(child, code)

    def finish(self, child, code):
        order = self.children.pop(child)
        if -code in CRASHES:
            self.crashed.add(order['module'])
        if code < 0:
            end_what_they_started([order])
        self.answer(id=order['id'], code=code, output=take_output(order['directory']))

    def start(self, order):
        order['directory'] = order['environment'][MARK] = new_directory(order['cwd'])
        child = os.fork()
        if child == 0:
            self.become(order)
        try:
            os.setpgid(child, child)
        except OSError:
            pass  # It has done so itself, and goes on.
        del order['input']
        self.children[child] = order
        self.answer(id=order['id'], pid=child)

    def learn(self, module):
        """An operation has imported its module quickly and without leaving threads, which a fork would lose."""
        if module not in self.known:
            self.known.add(module)
            self.wanted.append(module)

    def prepare(self, module):
        try:
            importlib.import_module(module)
        except BaseException as error:
            sys.stderr.write('%s is left to its operations: %r\n' % (module, error))
        self.freeze()

    @staticmethod
    def freeze():
        """What is there now stays: children shall not copy it by counting it."""
        gc.collect()
        if hasattr(gc, 'freeze'):
            gc.freeze()

    def become(self, order):
        """The rest of the life of a child."""
        code = 1
        try:
            signal.set_wakeup_fd(-1)
            for number in (signal.SIGCHLD, signal.SIGIO):
                signal.signal(number, signal.SIG_DFL)
            os.setpgid(0, 0)
            if self.libc is not None:
                self.libc.prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
            if os.getppid() != self.me:
                os._exit(1)
            for end in (self.orders, self.answers, self.reports, self.wakeup_reader, self.wakeup_writer):
                os.close(end)
            log = open_log(order['log'])
            os.dup2(log, 1)
            os.dup2(log, 2)
            os.close(log)
            os.chdir(order['cwd'])
            os.makedirs(order['environment'].get('CFY_EXEC_TEMP', '.'), exist_ok=True)
            if order['reach'] is not None:
                close_others(self.libc, order['reach'])
            if library is None or order['fresh'] or order['module'] in self.crashed:
                write_input(order, order['workflow'])
                program = [os.path.join(FOLDER, 'conclave_workflow.py')] if order['workflow'] else ['-m', 'conclave_failover']
                command = [sys.executable, '-u'] + program + [order['directory']]
                order['environment']['PYTHONPATH'] = ':'.join(filter(None, [MODULES, order['environment'].get('PYTHONPATH')]))
                os.execve(sys.executable, command, order['environment'])
            os.environ.clear()
            os.environ.update(order['environment'])
            gc.enable()
            for module in ([WORKFLOW_CONTEXT] if order['workflow'] else []) + [order['module']]:
                if module not in self.known:
                    self.try_import(module)
            skip_byte_order_marks()
            write_input(order, order['workflow'] or is_resumable(order))
            os.close(self.reporting)
            sys.argv = [library.__file__, order['directory']]
            code = self.dispatch(self.workflow_main() if order['workflow'] else library.main)
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(code)

    def try_import(self, module):
        began = time.time()
        try:
            importlib.import_module(module)
        except BaseException:
            return  # It fails again where it is told.
        if count_threads() == 1 and time.time() - began < IMPORT_LIMIT:
            os.write(self.reporting, (json.dumps(module) + '\n').encode())

    @staticmethod
    def workflow_main():
        sys.path.insert(0, FOLDER)
        import conclave_workflow
        del sys.path[0]
        return conclave_workflow.main

    @staticmethod
    def dispatch(run):
        """Runs the operation and ends as an interpreter does: threads are waited for, then what is registered for the end."""
        code = 0
        try:
            run()
        except SystemExit as end:
            code = end.code if isinstance(end.code, int) else int(end.code is not None)
        except BaseException:
            traceback.print_exc()
            code = 1
        threading._shutdown()
        atexit._run_exitfuncs()
        sys.stdout.flush()
        sys.stderr.flush()
        return code


def keep_order_of_managers():
    """The library shuffles the managers' addresses. Ours are sorted by preference, with this node's manager first."""
    cluster = sys.modules.get('cloudify.cluster')
    if hasattr(cluster, 'random'):
        cluster.random = types.SimpleNamespace(shuffle=lambda hosts: None)


def trust_missing_resources():
    """The library retries a 404 for a blueprint or snapshot for five minutes, in case it has not been replicated yet.
    Every node's API sees all committed changes, so the first response is final."""
    client = getattr(sys.modules.get('cloudify.cluster'), 'ClusterHTTPClient', None)
    original = getattr(client, '_is_fileserver_download', None)
    if original:
        client._is_fileserver_download = lambda self, response: '/api/' not in response.url and original(self, response)


def skip_byte_order_marks():
    """The library compiles a script's byte order mark as code, which is a syntax error."""
    runner = sys.modules.get('script_runner.tasks')
    if hasattr(runner, 'codecs'):
        patched = types.SimpleNamespace(**vars(codecs))
        patched.open = lambda path, mode='r', encoding=None, **more: codecs.open(
            path, mode, 'utf-8-sig' if (mode, encoding) == ('r', 'utf-8') else encoding, **more)
        runner.codecs = patched


def main():
    # Whatever is printed during an import must not come between the answers.
    orders, answers = os.dup(0), os.dup(1)
    os.dup2(2, 1)
    nothing = os.open(os.devnull, os.O_RDONLY)
    os.dup2(nothing, 0)
    os.close(nothing)
    # This file's folder is no place for modules.
    sys.path[0] = MODULES
    keep_order_of_managers()
    trust_missing_resources()
    import conclave_failover
    conclave_failover.install()
    gc.disable()
    server = Server(orders, answers)
    server.freeze()
    server.serve()


if __name__ == '__main__':
    main()
