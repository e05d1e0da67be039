#!/bin/sh
# The program of every container on a real Engine. It behaves as a model host's container does.
#   container.sh SERVICE IMAGE START-SECONDS
if [ "$2" = unhealthy ]; then
    sleep $(($3 > 0 ? $3 - 1 : 0))
    exit 1
fi
if [ "$2" = crashes ] || [ -e "/broken-$1-$2" ]; then
    sleep $(($3 + 2))
    exit 1
fi
# As process 1 it ignores SIGTERM, and so takes its whole grace period to stop.
exec sleep 1d
