"""The program that `join` starts. See `loop_process`."""

import gc
import importlib

if __name__ == "__main__":
    # The garbage collector would take a quarter of the time of these imports, and most of the exit.
    gc.disable()
    importlib.import_module("p2pnode.network.libp2p.transport")
    from p2pnode.node.for_loop.loop_process import main

    gc.freeze()
    gc.enable()
    main()
