"""A container as plain data, and its launch through bubblewrap and manor-init; shared by vagga and lithos.

    plan.py          what a container is: data that a tool's planner makes and its tests compare
    launch.py        carries out a plan; imports nearly nothing, since `vagga` starts with it
    init.c           manor-init, process 1 of every container
    terminal.py      a terminal shared between the caller and the program
    seccomp.py       system call filters, compiled once
    seccomp_allowlist.py  which calls a production container may make

This room never decides what to run or when to start it again. Read `plan.py` first, then `launch.py`.
"""
