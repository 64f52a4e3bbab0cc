#!/bin/sh
# Runs Java tests that start ZooKeeper themselves, with members of Tenure in its place:
#
#     suite.sh DIRECTORY [CLASS[#METHOD]...]
#
# DIRECTORY is client (ZooKeeper's own tests of its client) or curator. TENURE is the path of the
# tenure binary, and JARS the directory with the packages that pom.xml in DIRECTORY lists.
set -eu
cd "$(dirname "$0")"
directory=$1
shift
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
# Our classes come first, because they replace some of the tests.
find "$directory" -name '*.java' -exec javac -d "$scratch/classes" -cp "$JARS/*" Suite.java Member.java {} +
mkdir "$scratch/data"
java -Dzookeeper.serverCnxnFactory=TenureFactory -Dzookeeper.admin.enableServer=false \
    -Djava.io.tmpdir="$scratch/data" -Dbuild.test.dir="$scratch/data" -Dtest.data.dir="$scratch/data" \
    -cp "$scratch/classes:$JARS/*" Suite "$directory/tests.txt" "$@" 2>"$scratch/log"
