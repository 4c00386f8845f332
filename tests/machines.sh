# shellcheck shell=bash
# Linux machines for tests. Each has its own systemd, network and files, and sees the programs of the host. Needs root.
# A script that sources this file and calls `isolate` has no connection to the host's network, and leaves no process behind.

GATEWAY=10.74.0.254
HOSTS=(db1 db2 db3 standby)
# The scratch directory. It is set only inside the namespaces.
WORK=${MAINSTAY_TEST_MACHINES:-}

# isolate SCRIPT ARGUMENT…: runs the script again in new namespaces. Returns only there.
isolate() {
  if [ -n "$WORK" ]; then
    ip link set lo up
    ip link add name lan up type bridge
    ip address add "$GATEWAY/24" dev lan
    echo '127.0.0.1 localhost' >"$WORK/hosts"
    for n in "${!HOSTS[@]}"; do echo "10.74.0.$((n + 1)) ${HOSTS[n]}.example.com ${HOSTS[n]}"; done >>"$WORK/hosts"
    mount --bind "$WORK/hosts" /etc/hosts
    return
  fi
  # shellcheck disable=SC2016 # The inner shell expands them.
  exec unshare --mount --cgroup env -i "PATH=$PATH:/usr/sbin" "PYTHON=${PYTHON:-python3}" bash -c '
    WORK=$(mktemp -d) || exit
    export WORK MAINSTAY_TEST_MACHINES=$WORK
    mkdir "$WORK/cgroup" && mount -t cgroup2 none "$WORK/cgroup" && export GROUP=$WORK/cgroup/mainstay-test-$$ && mkdir "$GROUP" || exit
    trap : INT TERM
    unshare --net --pid --fork --kill-child --mount-proc "$@"
    status=$?
    find "$GROUP" -depth -type d -delete
    umount "$WORK/cgroup" && rm -rf "$WORK"
    exit $status' - "$@"
}

# start_systemd HOST: prepares the files of a machine, and becomes its first process.
start_systemd() {
  local layers=$WORK/$1/layers root=$WORK/$1/root
  mkdir "$layers" "$root" "$WORK/$1/disk" "$WORK/$1/home"
  mount -t tmpfs none "$layers"
  mkdir "$layers/upper" "$layers/work"
  mount -t overlay none -o "lowerdir=/,upperdir=$layers/upper,workdir=$layers/work" "$root"
  cd "$root" || exit
  # Another test may have installed Mainstay on the host.
  rm -rf etc/mainstay var/lib/mainstay
  sed -i '/^mainstay:/d' etc/{passwd,group,shadow,gshadow}
  cp --remove-destination /etc/hosts etc/hosts
  mkdir -p var/lib/mainstay home/admin units/mainstay.service.d host
  mount --bind "$WORK/$1/disk" var/lib/mainstay
  mount --bind "$WORK/$1/home" home/admin
  mount -t proc none proc
  mount --bind -o ro proc/sys proc/sys
  mount -t sysfs -o ro none sys
  mount -t cgroup2 none sys/fs/cgroup
  for dir in dev run; do mount -t tmpfs -o mode=755 none $dir; done
  cp -a /dev/{null,zero,full,random,urandom,tty} dev/
  mkdir dev/pts dev/shm
  ln -s pts/ptmx dev/ptmx
  # systemd does not see the host's units, so it starts none of its services.
  for unit in default sysinit basic multi-user; do printf '[Unit]\nDefaultDependencies=no\n' >units/$unit.target; done
  printf '[Service]\nStandardOutput=append:/home/admin/node.log\n' >units/mainstay.service.d/log.conf
  # systemd-run waits for its command through the system bus.
  cp lib/systemd/system/dbus.{socket,service} units/
  echo Wants=dbus.service >>units/default.target
  echo "$1" >etc/hostname
  pivot_root . host
  umount --lazy /host
  exec env -i container=test SYSTEMD_UNIT_PATH=/etc/systemd/system:/units SYSTEMD_GENERATOR_PATH=/none /lib/systemd/systemd
}

# boot HOST: starts a new machine with an empty disk. The directory $WORK/HOST/home is its /home/admin.
boot() {
  local n own
  for n in "${!HOSTS[@]}"; do [ "${HOSTS[n]}" != "$1" ] || break; done
  rm -rf "${WORK:?}/$1"
  mkdir "$WORK/$1"
  own=$(mktemp -d -p "$GROUP")
  (
    echo $BASHPID >"$own/cgroup.procs"
    exec unshare --mount --cgroup --net --uts --ipc --pid --fork --kill-child bash -ec "$(declare -f start_systemd); start_systemd $1"
  ) >"$WORK/$1/boot.log" 2>&1 &
  echo $! >"$WORK/$1/parent"
  disown
  within 60 on "$1" systemctl is-system-running || { cat "$WORK/$1/boot.log"; return 1; }
  ip link add name "$1" up master lan type veth peer name eth0 address "02:00:00:00:00:0$n" netns "$(first_process "$1")"
  on "$1" sh -c "ip link set lo up && ip link set eth0 up && ip address add 10.74.0.$((n + 1))/24 dev eth0"
}

first_process() { [ -f "$WORK/$1/parent" ] && pgrep --exact systemd --parent "$(cat "$WORK/$1/parent")"; }

# on HOST COMMAND…
on() {
  local pid
  pid=$(first_process "$1") || return
  nsenter --target "$pid" --all env -i -C /home/admin PATH=/usr/local/bin:/usr/bin:/usr/sbin:/bin:/sbin "${@:2}"
}

# destroy HOST…: ends machines without a warning.
destroy() {
  for host; do
    ip link delete "$host"
    kill -KILL "$(first_process "$host")"
  done
  # An exit can take longer than an election, so no machine may outlive the wait for another one.
  for host; do
    timeout 60 tail --pid "$(cat "$WORK/$host/parent")" --sleep-interval 0.1 -f /dev/null
  done
}

# within SECONDS COMMAND…: repeats a command until it succeeds. Shows the output of the last attempt if none does.
within() {
  local end=$((SECONDS + $1)) output
  until output=$("${@:2}" 2>&1); do
    if ((SECONDS > end)); then
      echo "no success within $1 s: ${*:2}: $output"
      return 1
    fi
    sleep 0.2
  done
}
