#!/usr/bin/env bash
# Usage: boot.sh KERNEL WORK
#
# Boots the kernel that `.ci/tools --soak` has unpacked in KERNEL, and runs the script WORK/run inside as root. The script's standard output
# becomes ours, and the console goes to our standard error. The guest has no network device. It sees this machine's files read-only, under an
# overlay, and all that it writes goes to a disk image in WORK.
set -euo pipefail
kernel=$1 work=$(realpath "$2")
modules=$(echo "$kernel"/lib/modules/*)

# The initial file system has busybox, and the modules that mount the real one.
initrd=$work/initrd
install -D "$kernel/bin/busybox" "$initrd/bin/busybox"
install "$(dirname "${BASH_SOURCE[0]}")/init.sh" "$initrd/init"
install "$work/run" "$initrd/run"
echo "$kernel" >"$initrd/kernel"
needed=$(grep -E '/(virtio_pci|virtio_blk|9pnet_virtio|9p|overlay|ext4|crc32c_generic)\.ko:' "$modules/modules.dep" | tr -d :)
for file in modules.dep $needed; do
    install -D -m 644 "$modules/$file" "$initrd/lib/modules/${modules##*/}/$file"
done
(cd "$initrd" && find . | "$kernel/bin/busybox" cpio -o -H newc >../initrd.cpio 2>/dev/null)
truncate -s 64G "$work/disk"
mkfs.ext4 -qF -E lazy_itable_init=1,lazy_journal_init=1 "$work/disk"

# The processor is always emulated, because a nested /dev/kvm may exist and not work. The guest's clock counts instructions, so the
# timeouts of the tests hold however slow the emulation is.
processor=(-accel tcg -cpu max -smp 1 -icount shift=0 -rtc clock=vm)
# The console passes through a pipe, because QEMU opens it again, which would truncate a log file.
exec nice qemu-system-x86_64 "${processor[@]}" -m 6G -nodefaults -nic none -display none -no-reboot \
    -kernel "$kernel"/boot/vmlinuz-* -initrd "$work/initrd.cpio" -append 'console=ttyS0 quiet panic=-1 mitigations=off' \
    -drive "file=$work/disk,format=raw,if=virtio,cache=unsafe,discard=unmap" \
    -virtfs local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap \
    -serial file:/dev/fd/3 -serial stdio 3> >(cat >&2) </dev/null
