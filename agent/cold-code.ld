/*
 * Groups the functions that an idle agent does not run, by patterns in their symbol names.
 *
 * On a page fault, Linux maps at least 64 KiB of the binary (fault-around). Unused functions
 * therefore become resident if they lie between used ones. A wrong or outdated pattern only costs
 * memory.
 */
SECTIONS {
    .text.cold : {
        *(.text.unlikely.*)
        /* Exceptions to the patterns below: what runs at startup even if a feature is off */
        *(.text.*weft_*6remove17h* .text.*weft_*5start17h* .text.*weft_*5serve17h* .text.*weft_*4open17h*)
        *(.text.*weft_cli4args* .text.*weft_cli8dispatch* .text.*weft_cli8init_log* .text.*into_exit_code*)
        *(.text.*weft_takeover4mode* .text.*weft_takeover5start* .text.*weft_takeover10masquerade*)
        *(.text.*11read_record* .text.*15adopted_devices* .text.*9Responder* .text.*responder..Responder*)
        *(.text.*12is_installed* .text.*10must_serve* .text.*weft_services7sysctls* .text.*writer..TableWriter*)
        *(.text.*10open_table* .text.*5WebUi* .text.*weft_diagnose..*Default* .text.*recent_log*)
        *(.text.*tracing_*core..fmt..Debug* .text.*7Command13help_template* .text.*copy_from_slice_impl*)
        /* Used only with Kubernetes */
        *(.text.*kube_client* .text.*k8s_openapi* .text.*weft_kube* .text.*weft_controller*)
        *(.text.*hyper_util*legacy*)
        /* Backtraces */
        *(.text.*backtrace_rs* .text.*5gimli*endian_slice*)
        /* YAML and kubeconfig parsing */
        *(.text.*serde_saphyr* .text.*granit_parser* .text.*annotate_snippets* .text.*encoding_rs*)
        *(.text.*file_config*)
        /* kube's authentication plugins, which weft does not support */
        *(.text.*regex* .text.*aho_corasick* .text.*jsonpath_rust* .text.*4pest* .text.*pest..*)
        /* Commands, migration and diagnostics */
        *(.text.*weft_lab*)
        *(.text.*weft_cli* .text.*clap_complete* .text.*13help_template*)
        *(.text.*weft_policy*7explain* .text.*weft_policy*3dns* .text.*weft_policy*8resolved*)
        *(.text.*flate2* .text.*miniz_oxide*)
        *(.text.*weft_takeover*)
        *(.text.*weft_diagnose*)
        /* Off by default */
        *(.text.*weft_services* .text.*weft_multicast*)
        *(.text.*weft_dns* .text.*hickory_proto* .text.*etherparse* .text.*4idna*)
        *(.text.*weft_workloads* .text.*weft_map* .text.*5dagre*)
        *(.text.*weft_balancer* .text.*weft_bgp* .text.*weft_layer2*)
        *(.text.*netgauze* .text.*9wireguard* .text.*12first_packet* .text.*8takeover*)
        *(.text.*core..fmt..Debug*)
        /* Large generic functions in the crates above. Small ones are shared with other crates. */
        *libweft_balancer*.rlib:*(.text.*serde* .text.*4sort*)
        *libweft_services*.rlib:*(.text.*serde* .text.*4sort*)
        *libweft_workloads*.rlib:*(.text.*serde* .text.*4sort*)
        *libweft_multicast*.rlib:*(.text.*serde* .text.*4sort*)
        *libweft_map*.rlib:*(.text.*serde* .text.*4sort*)
        *libdagre*.rlib:*(.text.*4sort* .text.*hashbrown* .text.*5btree*)
        *libweft_lab*.rlib:*(.text.*serde* .text.*4sort*)
        *libweft_cli*.rlib:*(.text.*serde* .text.*4sort*)
        *libweft_takeover*.rlib:*(.text.*serde* .text.*4sort*)
        *libweft_diagnose*.rlib:*(.text.*serde* .text.*4sort*)
        *libweft_multicast*.rlib:*(.text.*5btree*)
        *libweft_balancer*.rlib:*(.text.*5btree*)
        *libweft_workloads*.rlib:*(.text.*5btree*)
        *libweft_services*.rlib:*(.text.*5btree*)
        *libweft_map*.rlib:*(.text.*5btree*)
        *libweft_dns*.rlib:*(.text.*5btree*)
        /* Removal from B-trees with more than one node */
        *(.text.*BalancingContext* .text.*remove_internal_kv*)
        /* Sorting of long slices */
        *(.text.*quicksort* .text.*heapsort* .text.*5drift* .text.*median3_rec* .text.*6stable5merge*)
    }
} INSERT AFTER .text;
