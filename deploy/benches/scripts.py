"""Installs deployments whose nodes have a script each, beside the same scripts started by nothing but the system, in turns."""
import statistics

from harness.arguments import cluster_parser, parse_with_rounds
from harness.cluster import start_cluster
from harness.workloads import run_scripts_directly, scripted_blueprint

SIZES = (100, 300, 1000)


def main():
    options = parse_with_rounds(cluster_parser(__doc__), 5)
    with start_cluster(options.program, nodes=1) as cluster:
        measure(cluster.client(), cluster.directory.parent, options.rounds)


def measure(manager, directory, rounds):
    times = {(way, size): [] for way in ('alone', 'installed') for size in SIZES}
    for size in SIZES:
        manager.upload_files(f'scripts-{size}', scripted_blueprint(size))
    manager.install('scripts-100', 'warm')
    for number in range(rounds):
        for size in SIZES:
            times['alone', size].append(run_scripts_directly(directory, size))
            times['installed', size].append(manager.install(f'scripts-{size}', f'd{size}-{number}'))
    median = {key: statistics.median(taken) for key, taken in times.items()}
    print(f'medians of {rounds} rounds, in turns; seconds')
    for size in SIZES:
        alone, installed = median['alone', size], median['installed', size]
        rate = alone / installed
        print(f'{size:5} scripts: alone {alone:6.3f}  installed {installed:6.3f}  {rate:4.2f} of the rate of the machine')
    growth = median['installed', SIZES[-1]] / median['installed', SIZES[0]]
    print(f'{SIZES[-1]} scripts take {growth:.1f} times as long as {SIZES[0]}')


if __name__ == '__main__':
    main()
