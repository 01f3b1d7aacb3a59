#!/bin/sh -e
ctx instance runtime-properties agent "$AGENT_NAME"
